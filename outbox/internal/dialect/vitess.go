package dialect

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

const (
	// codeUnknownError is the MySQL error number that vtgate uses for most of its own errors.
	codeUnknownError = 1105

	// codeNoDefault is the MySQL error number for an INSERT that omits a column with no default.
	codeNoDefault = 1364
)

var errDelaysOnVitess = fmt.Errorf("%w: WithDelays doesn't work on Vitess, with or without shard keys, "+
	"because the outbox can't move messages between tables atomically there; remove the option, "+
	"along with any code that sets delays", idempotency.ErrSetup)

// vitess is the [Dialect] for MySQL behind vtgate, the Vitess proxy. Transactions aren't atomic
// across shards, so the forwarder's statements run in autocommit mode, and begin, commit and
// rollback only change and restore session settings.
type vitess struct {
	mySQL

	session   tables.Vitess
	isSharded bool
}

// detectVitess returns the Vitess dialect for m's table, or false if m isn't connected to vtgate.
func detectVitess(ctx context.Context, m mySQL) (vitess, bool, error) {
	session, isVitess, err := tables.FindVitess(ctx, m.db)
	if err != nil || !isVitess {
		return vitess{}, false, err
	}

	isSharded, err := migrations.IsKeyspaceSharded(ctx, m.db, m.schema)
	if err != nil {
		return vitess{}, false, err
	}

	return vitess{mySQL: m, session: session, isSharded: isSharded}, true, nil
}

func (vitess) OpenDelayed(context.Context, Config) (DelayedTable, error) {
	return nil, errDelaysOnVitess
}

func (v vitess) Insert(ctx context.Context, tx any, envelopes [][]byte) (Location, error) {
	shardColumn, err := v.shardKeyColumn(ctx)
	if err != nil {
		return Location{}, err
	}

	sqlTx, err := asMySQLTx(tx)
	if err != nil {
		return Location{}, err
	}

	err = v.insertRows(ctx, sqlTx, envelopes, shardColumn)
	if code, _ := drivers.MySQLCode(err); v.isSharded && code == codeNoDefault {
		return Location{}, fmt.Errorf("%w; add an auto_increment sequence for %s to the VSchema "+
			"(see docs/guides/vitess.md#outbox-on-vitess)", err, v.table)
	}
	return Location{}, err
}

// shardKeyColumn returns the column that routes a message to its transaction's shard. An unsharded
// keyspace needs none.
func (v vitess) shardKeyColumn(ctx context.Context) (extraColumn, error) {
	if !v.isSharded {
		return extraColumn{}, nil
	}

	key, ok := shardKeyFrom(ctx)
	if !ok {
		return extraColumn{}, fmt.Errorf(
			"%w: the message has no shard key; configure the store with sqlstore.WithShardKey, "+
				"or use outbox.OnShard if you're publishing outside a handler",
			idempotency.ErrSetup)
	}
	return extraColumn{name: "shard_key", valueSQL: fmt.Sprintf("x'%x'", key)}, nil
}

// shardKeyContextKey is the context key for an explicit shard key. WithShardKey sets it and
// shardKeyFrom reads it. It can't be an argument because Watermill fixes the signature of Publish.
type shardKeyContextKey struct{}

// WithShardKey returns a context in which Vitess stores messages on the shard of key.
func WithShardKey(ctx context.Context, key string) context.Context {
	return context.WithValue(ctx, shardKeyContextKey{}, key)
}

// shardKeyFrom returns the shard key set by WithShardKey, or else that of the event being handled.
func shardKeyFrom(ctx context.Context) (string, bool) {
	if key, ok := ctx.Value(shardKeyContextKey{}).(string); ok {
		return key, true
	}

	// Outside a handler, the event ID is empty and so has no shard key.
	event, _ := idempotency.KeyFromContext(ctx)
	return tables.ShardKeyOf(event.EventID)
}

// Locate always returns the zero location, because each shard has its own server.
func (vitess) Locate(context.Context, Querier) (Location, error) {
	return Location{}, nil
}

// Transact has to be repeated here, since [mySQL.Transact] would use MySQL's begin and commit.
func (v vitess) Transact(ctx context.Context, fn func(conn *sql.Conn) error) error {
	return v.transactWith(ctx, v, fn)
}

func (vitess) begin(ctx context.Context, conn *sql.Conn) error {
	return execute(ctx, conn, "set autocommit = 1, transaction_mode = 'multi'")
}

func (v vitess) commit(ctx context.Context, conn *sql.Conn) error {
	v.session.On(conn).RestoreSettings(ctx)
	return nil
}

// rollback is the same as commit, since every statement has already committed.
func (v vitess) rollback(ctx context.Context, conn *sql.Conn) error {
	return v.commit(ctx, conn)
}

// Peek is like [mySQL.Peek], except that vtgate always queries the primary and supports only a
// plain ROLLBACK.
func (v vitess) Peek(ctx context.Context, conn *sql.Conn) (bool, error) {
	var first sql.NullInt64
	var hasAutocommit bool
	err := conn.QueryRowContext(ctx, v.expand("select min(id), @@autocommit from {table}")).Scan(&first, &hasAutocommit)

	// Without autocommit, the query has begun a transaction. A failed query may have done so too.
	if !hasAutocommit {
		rollbackErr := execute(ctx, conn, "rollback")
		err = errors.Join(err, rollbackErr)
	}
	return first.Valid, err
}

func (v vitess) TakeBatch(ctx context.Context, q Querier) ([]Message, error) {
	const takeQuery = `update {table}_lease set message_id = %d, held_until = utc_timestamp(6) + interval %d second
		where id = 1 and held_until <= utc_timestamp(6)`

	// Shards respond at different times, so stop at the message that's last right now. Otherwise, a
	// later message could overtake one that was still uncommitted when its shard responded.
	last, err := v.LastOffset(ctx, q)
	if err != nil {
		return nil, err
	}

	offsets, err := nextBatchOffsets(ctx, v, q, last)
	if err != nil || len(offsets) == 0 {
		return nil, err
	}
	firstOffset := offsets[0]

	hasLease, err := execAffected(ctx, q, v.expand(takeQuery, firstOffset, int(LeaseDuration.Seconds())))
	if err != nil || !hasLease {
		return nil, err
	}

	messages, err := v.Load(ctx, q, offsets)
	if err != nil {
		return nil, err
	}

	// The previous holder may have deleted the first message since it was listed. Its offset
	// identifies the new lease, so the caller wouldn't be able to renew or release it.
	if len(messages) == 0 || messages[0].Offset != firstOffset {
		return nil, v.ReleaseLease(ctx, q, firstOffset)
	}
	return messages, nil
}

func (v vitess) Load(ctx context.Context, q Querier, offsets []int64) ([]Message, error) {
	// The OLAP workload streams the result, which may exceed a tablet's limit of 16 MB. commit and
	// rollback restore the setting.
	if err := execute(ctx, q, "set workload = 'olap'"); err != nil {
		return nil, err
	}
	return v.mySQL.Load(ctx, q, offsets)
}

func (v vitess) Delete(ctx context.Context, q Querier, published []RowID) error {
	// The index hint prevents a table scan, which would wait for handlers that haven't committed
	// yet.
	const query = `delete /*+ index(%s primary) */ /*vt+ MULTI_SHARD_AUTOCOMMIT=1 */ from {table} where %s`

	unqualifiedTable := strings.TrimPrefix(v.table, v.schema)
	offsets, pairs := joinRowIDs(published)
	isPublished := fmt.Sprintf("id in (%s) and (id, %s) in (%s)", offsets, outboxes.MySQLStamp, pairs)

	if err := execute(ctx, q, v.expand(query, unqualifiedTable, isPublished)); err != nil {
		return err
	}

	// A batch's lease is held under its first offset. This doesn't affect a lease held under an
	// owner ID.
	return v.ReleaseLease(ctx, q, published[0].Offset)
}

func (v vitess) Backlog(ctx context.Context, q Querier) (Backlog, error) {
	// vtgate can't compute the age, so each shard does, and vtgate only takes the maximum.
	const query = "select count(*), max(timestampdiff(second, created_at, utc_timestamp(6))) from {table}"

	var messages int
	var age sql.NullFloat64
	err := q.QueryRowContext(ctx, v.expand(query)).Scan(&messages, &age)
	return Backlog{Messages: messages, AgeSeconds: age.Float64}, err
}

// isLeaseMissingFromVSchema reports whether err means that vtgate doesn't know the lease table.
// That error has no number of its own, so only its text identifies it.
func isLeaseMissingFromVSchema(err error) bool {
	code, _ := drivers.MySQLCode(err)
	return code == codeUnknownError && strings.HasSuffix(err.Error(), "_lease not found")
}
