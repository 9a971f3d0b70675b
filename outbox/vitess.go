package outbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

const (
	// unknownError is the number that vtgate gives to most of its own errors.
	unknownError = 1105
	// noDefault is MySQL's error for a column without a value.
	noDefault = 1364
)

type shardKey struct{}

// OnShard adds a shard key to a context from [InTx]. You need it only when you publish from outside a handler in a
// sharded Vitess keyspace, since messages published by a handler use the event's shard key. Pass the value that your
// transaction's rows are sharded by.
//
// Each message is stored on the same shard as its transaction, and a Vitess sequence keeps messages in order, even
// across a shard split. Publishing needs that shard and the sequence to be available. Forwarding pauses while any shard
// is down.
func OnShard(ctx context.Context, key string) context.Context {
	return context.WithValue(ctx, shardKey{}, key)
}

func shardKeyFrom(ctx context.Context) (string, bool) {
	if key, ok := ctx.Value(shardKey{}).(string); ok {
		return key, true
	}
	event, _ := idempotency.KeyFromContext(ctx)
	return tables.ShardKeyOf(event.EventID)
}

// vitess is the [dialect] behind vtgate. Its own statements commit one by one, because no transaction is atomic across shards.
type vitess struct {
	mySQL
	session   tables.Vitess
	isSharded bool
}

// findVitess returns nil if the pool does not lead to vtgate.
func findVitess(ctx context.Context, db *sql.DB, m mySQL) (*vitess, error) {
	session, isFound, err := tables.FindVitess(ctx, db)
	if !isFound {
		return nil, err
	}
	type keyspace struct {
		name      string
		isSharded bool
	}
	rows, err := db.QueryContext(ctx, "show vschema keyspaces")
	all, err := readAll(rows, err, func(k *keyspace) error { return rows.Scan(&k.name, &k.isSharded, new(any), new(any)) })
	isSharded := slices.ContainsFunc(all, func(k keyspace) bool { return k.isSharded && "`"+k.name+"`." == m.schema })
	return &vitess{m, session, isSharded}, err
}

func (v vitess) insert(ctx context.Context, tx any, envelopes [][]byte) (place, error) {
	if !v.isSharded {
		_, err := v.insertWith(ctx, tx, envelopes, "", "")
		return place{}, err
	}
	key, ok := shardKeyFrom(ctx)
	if !ok {
		return place{}, fmt.Errorf("%w: the message has no shard key; use sqlstore.WithShardKey, or OnShard outside of handlers", idempotency.ErrSetup)
	}
	_, err := v.insertWith(ctx, tx, envelopes, ", shard_key", fmt.Sprintf(", x'%x'", key))
	if number, _ := drivers.MySQLCode(err); number == noDefault {
		err = fmt.Errorf("%w; give %s a sequence in the VSchema", err, v.table)
	}
	return place{}, err
}

// locate finds no server, because each shard has its own.
func (vitess) locate(context.Context, querier) (place, error) { return place{}, nil }

// rehearse tries nothing, because Vitess has one privilege for all writes.
func (vitess) rehearse(context.Context, *sql.Tx) error { return nil }

func (vitess) begin(ctx context.Context, conn *sql.Conn) error {
	return execute(ctx, conn, "set autocommit = 1, transaction_mode = 'multi'")
}

func (v vitess) commit(ctx context.Context, conn *sql.Conn) error {
	v.session.On(conn).Restore(ctx, false)
	return nil
}

func (v vitess) rollback(ctx context.Context, conn *sql.Conn) error { return v.commit(ctx, conn) }

// peek is that of MySQL for a proxy that always asks the primary, and knows only a plain ROLLBACK.
func (v vitess) peek(ctx context.Context, conn *sql.Conn) (bool, error) {
	var first sql.NullInt64
	var hasAutocommit bool
	err := conn.QueryRowContext(ctx, v.text("select min(id), @@autocommit from {table}")).Scan(&first, &hasAutocommit)
	if !hasAutocommit {
		err = errors.Join(err, execute(ctx, conn, "rollback"))
	}
	return first.Valid, err
}

// take stops at the message that was last before it began, for the same reason as a pass of an [index]. Shards answer at
// different times.
func (v vitess) take(ctx context.Context, on querier) ([]stored, error) {
	last, err := v.last(ctx, on)
	if err != nil {
		return nil, err
	}
	next, err := v.list(ctx, on, 0, last, maxMessages)
	if err != nil || len(next) == 0 {
		return nil, err
	}
	ids := fit(next, maxMessages, maxBytes)
	hasLease, err := hasChanged(on.ExecContext(ctx, v.text(`update {table}_lease set message_id = %d, held_until = utc_timestamp(6) + interval %d second
		where id = 1 and held_until <= utc_timestamp(6)`, ids[0], lease/time.Second)))
	if !hasLease {
		return nil, err
	}
	batch, err := v.load(ctx, on, ids)
	if err == nil && (len(batch) == 0 || batch[0].offset != ids[0]) {
		// The last holder has deleted the message that names this lease.
		return nil, v.setLease(ctx, on, ids[0], 0)
	}
	return batch, err
}

// load streams its result, which may exceed a tablet's limit of 16 MB.
func (v vitess) load(ctx context.Context, on querier, ids []int64) ([]stored, error) {
	if err := execute(ctx, on, "set workload = 'olap'"); err != nil {
		return nil, err
	}
	return v.mySQL.load(ctx, on, ids)
}

// delete names the index, because a scan would wait for handlers that have not committed yet.
func (v vitess) delete(ctx context.Context, on querier, published []rowID) error {
	offsets, stamps := split(published)
	err := execute(ctx, on, v.text("delete /*+ index(%s primary) */ /*vt+ MULTI_SHARD_AUTOCOMMIT=1 */ from {table} where id in (%s) and %s in (%s)",
		v.table[len(v.schema):], commas(offsets), outboxes.MySQLStamp, commas(stamps)))
	if err != nil {
		return err
	}
	return v.setLease(ctx, on, offsets[0], 0)
}

// backlog lets each shard compute its age, because vtgate cannot.
func (v vitess) backlog(ctx context.Context, on querier) (messages int, seconds float64, err error) {
	var age sql.NullFloat64
	err = on.QueryRowContext(ctx, v.text("select count(*), max(timestampdiff(second, created_at, utc_timestamp(6))) from {table}")).Scan(&messages, &age)
	return messages, age.Float64, err
}
