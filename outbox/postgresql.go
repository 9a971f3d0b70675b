package outbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// postgreSQL is the [dialect] on PostgreSQL.
type postgreSQL struct {
	table, database string
	// payloadType is bytea, unless the user has changed the column, which the first release allowed.
	payloadType string
}

func migratePostgreSQL(ctx context.Context, db *sql.DB, c config) error {
	return c.set.Migrate(ctx, tables.PostgreSQL{}, db, tables.Config{Schema: c.schema, Logger: c.logger})
}

func openPostgreSQL(ctx context.Context, db *sql.DB, c config) (_ dialect, table string, _ error) {
	schema, err := migrations.Find(ctx, db, c.log(), c.schema, c.set)
	p := postgreSQL{table: schema + c.set.Table}
	var lacksLease bool
	if err == nil {
		migrations.CheckCitus(ctx, db, c.log(), p.table)
		err = db.QueryRowContext(ctx, inspectQuery, p.table).Scan(&p.database, &p.payloadType, &lacksLease)
	}
	if lacksLease {
		c.log().ErrorContext(ctx, logs.Mistake(logs.OutboxWithoutLease, "idempotency: outbox cannot take its lease, so each instance may publish each message; grant UPDATE on the table"), "table", p.table)
		return unleased{p}, p.table, err
	}
	return p, p.table, err
}

// inspectQuery needs no privilege, unlike a cast to regclass.
const inspectQuery = `select current_database(), coalesce(max(atttypid::regtype::text) filter (where attname = 'payload'), 'bytea'),
		bool_or(attname = 'metadata' and has_any_column_privilege(attrelid, 'update') and not has_column_privilege(attrelid, attnum, 'update'))
	from pg_attribute join pg_class c on c.oid = attrelid join pg_namespace n on n.oid = relnamespace
	where nspname = (parse_ident($1))[1]::name and relname = (parse_ident($1))[2]::name`

// text returns a statement on the table.
func (p postgreSQL) text(statement string) string {
	marks := tables.Marks{"table": p.table, "payloadSize": "octet_length(payload)", "stamp": outboxes.PostgreSQLStamp}
	if strings.HasPrefix(p.payloadType, "json") {
		marks["payloadSize"] = "octet_length(payload::text)"
	}
	return marks.Expand(statement)
}

// The time of its start identifies a server. Copies share the system identifier, and some providers hide it.
const placeColumns = "(extract(epoch from pg_postmaster_start_time()) * 1000000)::bigint::text, current_database()::text"

// insertQuery stores nothing in another database whose sequence is unused. Nobody forwards that table, because [New] takes a number.
const insertQuery = `insert into {table} (uuid, payload, metadata, transaction_id)
	select gen_random_uuid(), payload, '{}', pg_current_xact_id() from (values %s) message (payload)
	where (select case when current_database() = $1::text then true
		else pg_sequence_last_value(pg_get_serial_sequence($2, 'offset')::regclass) is not null end)
	returning ` + placeColumns

func (p postgreSQL) insert(ctx context.Context, tx any, envelopes [][]byte) (at place, err error) {
	args := append(make([]any, 0, 2+len(envelopes)), p.database, p.table)
	rows := make([]string, len(envelopes))
	for i, envelope := range envelopes {
		args = append(args, envelope)
		rows[i] = fmt.Sprintf("($%d::%s)", len(args), p.payloadType)
	}
	query := p.text(fmt.Sprintf(insertQuery, strings.Join(rows, ", ")))
	switch tx := tx.(type) {
	case pgx.Tx:
		err = tx.QueryRow(ctx, query, args...).Scan(&at.server, &at.database)
	case *sql.Tx:
		err = tx.QueryRowContext(ctx, query, args...).Scan(&at.server, &at.database)
	default:
		err = fmt.Errorf("%w; want a pgx.Tx or a *sql.Tx on PostgreSQL, not a %T", idempotency.ErrNoTx, tx)
	}
	if errors.Is(err, sql.ErrNoRows) || errors.Is(err, pgx.ErrNoRows) {
		err = fmt.Errorf("%w: the transaction is not in the outbox's database %q; open and start a Publisher for each database", idempotency.ErrSetup, p.database)
	}
	return at, err
}

func (postgreSQL) locate(ctx context.Context, on querier) (at place, err error) {
	err = on.QueryRowContext(ctx, "select "+placeColumns).Scan(&at.server, &at.database)
	return at, err
}

func (p postgreSQL) rehearse(ctx context.Context, tx *sql.Tx) error {
	if _, err := tx.ExecContext(ctx, "explain "+p.text(takeQuery), p.takeArgs()...); err != nil {
		return err
	}
	_, err := tx.ExecContext(ctx, "explain "+p.text(deleteQuery), "", "")
	return err
}

// beginQuery overrides the settings of the session that could keep messages from going out. A large message may take longer
// than the role's time-out. A locked table is an error, so that Forward logs it. With the statistics of an almost empty table,
// each batch would scan the whole backlog. Plans that must scan or sort then look so costly that JIT would compile them.
const beginQuery = `begin read write, isolation level read committed;
	set local enable_seqscan = off; set local enable_sort = off; set local jit = off;
	select set_config('synchronous_commit', 'on', true) where current_setting('synchronous_commit') in ('off', 'local');
	set local statement_timeout = 0; set local lock_timeout = '5s'; set local bytea_output = 'hex'; select ` + tables.KeepAlive

func (postgreSQL) begin(ctx context.Context, conn *sql.Conn) error {
	_, err := conn.ExecContext(ctx, beginQuery)
	return err
}

// commit waits for the synchronous standbys. Otherwise, Forward could publish messages of a transaction that a failover loses.
func (postgreSQL) commit(ctx context.Context, conn *sql.Conn) error {
	began := time.Now()
	if _, err := conn.ExecContext(ctx, "commit"); err != nil {
		return err
	}
	return tables.PostgreSQL{}.Committed(ctx, began, func(ctx context.Context, statement string) (int64, error) {
		result, err := conn.ExecContext(ctx, statement)
		if err != nil {
			return 0, err
		}
		return result.RowsAffected()
	})
}

func (postgreSQL) rollback(ctx context.Context, conn *sql.Conn) error {
	return execute(ctx, conn, "rollback")
}

// peekQuery answers with its number of rows, which is 2 on a standby, 1 if messages wait, and otherwise 0.
const peekQuery = `select generate_series(1, case when pg_is_in_recovery() then 2
	when (select "offset" from {table} order by "offset" limit 1) is not null then 1 else 0 end)`

// peek uses Exec, for which drivers prepare no statement. A prepared one would keep the plan of an empty table, and scan a backlog.
func (p postgreSQL) peek(ctx context.Context, conn *sql.Conn) (bool, error) {
	rows, err := tables.Affected(conn.ExecContext(ctx, p.text(peekQuery)))
	if rows == 2 {
		return false, errReplica
	}
	return rows == 1, err
}

func (p postgreSQL) first(ctx context.Context, on querier) (first sql.NullInt64, err error) {
	err = on.QueryRowContext(ctx, p.text(`select (select "offset" from {table} order by "offset" limit 1)`)).Scan(&first)
	return first, err
}

const (
	// The lease is in the metadata of the first message of a batch.
	leased   = `json_build_object('leased_until', (extract(epoch from clock_timestamp()) + $1::float8)::text)`
	isLeased = `coalesce((metadata ->> 'leased_until')::float8, 0) > extract(epoch from clock_timestamp())`
)

// lockQuery comes before takeQuery, which would otherwise not see what the last holder of the lock has committed. Instances of
// older versions hold this lock and locks on rows while they publish.
const lockQuery = "select pg_try_advisory_xact_lock(hashtextextended($1, 0))"

// takeQuery leases the next batch, unless another instance has the lease. If the first offset repeats, several rows get the lease.
const takeQuery = `with next as (
		select "offset", {stamp} as stamp, payload, ` + isLeased + ` as is_leased, sum({payloadSize}) over (order by "offset") as size
		from (select * from {table} order by "offset" limit $2) first
	), lease as (
		update {table} set metadata = ` + leased + `
		where "offset" = (select min("offset") from next having not bool_or(is_leased)) and not ` + isLeased + `
		returning "offset"
	)
	select next."offset", next.stamp, next.payload from next, (select "offset" from lease limit 1) lease
	where next.size <= $3 or next."offset" = lease."offset" order by next."offset"`

func (p postgreSQL) takeArgs() []any { return []any{lease.Seconds(), maxMessages, maxBytes} }

func (p postgreSQL) take(ctx context.Context, on querier) ([]stored, error) {
	var isLocked bool
	if err := on.QueryRowContext(ctx, lockQuery, p.table).Scan(&isLocked); err != nil || !isLocked {
		return nil, err
	}
	return readStored(on.QueryContext(ctx, p.text(takeQuery), p.takeArgs()...))
}

// movedLeaseQuery follows a lease that has moved to a later message, because a person has discarded the first one of its batch.
const movedLeaseQuery = `update {table} set metadata = (metadata::jsonb || ` + leased + `::jsonb)::json
	where "offset" = any (array(select "offset" from {table} order by "offset" limit $2)) and metadata ->> 'batch' = $3`

func (p postgreSQL) setLease(ctx context.Context, on querier, first int64, d time.Duration) error {
	exists, err := hasChanged(on.ExecContext(ctx, p.text(`update {table} set metadata = `+leased+` where "offset" = $2`), d.Seconds(), first))
	if err == nil && !exists {
		_, err = on.ExecContext(ctx, p.text(movedLeaseQuery), d.Seconds(), maxMessages, fmt.Sprint(first))
	}
	return err
}

// holdQuery puts the lease on the first message, where takeQuery finds it. Messages that were first before keep theirs until
// releaseQuery or their deletion.
const holdQuery = `with next as (select "offset", metadata from {table} order by "offset" limit $2)
	update {table} set metadata = (` + leased + `::jsonb || jsonb_build_object('owner', $3::text))::json
	where "offset" = (select min("offset") from next having not bool_or(` + isLeased + ` and metadata ->> 'owner' is distinct from $3))`

const releaseQuery = `update {table} set metadata = '{}'
	where "offset" = any (array(select "offset" from {table} order by "offset" limit $1)) and metadata ->> 'owner' = $2`

// hold waits for the lock of lockQuery, because an instance that only polls must not end the lease.
func (p postgreSQL) hold(ctx context.Context, on querier, owner int64) (bool, error) {
	if _, err := on.ExecContext(ctx, "select pg_advisory_xact_lock(hashtextextended($1, 0))", p.table); err != nil {
		return false, err
	}
	return hasChanged(on.ExecContext(ctx, p.text(holdQuery), lease.Seconds(), maxMessages, fmt.Sprint(owner)))
}

func (p postgreSQL) release(ctx context.Context, on querier, owner int64) error {
	_, err := on.ExecContext(ctx, p.text(releaseQuery), maxMessages, fmt.Sprint(owner))
	return err
}

func (p postgreSQL) last(ctx context.Context, on querier) (last int64, err error) {
	err = on.QueryRowContext(ctx, p.text(`select coalesce((select "offset" from {table} order by "offset" desc limit 1), 0)`)).Scan(&last)
	return last, err
}

func (p postgreSQL) list(ctx context.Context, on querier, after, last int64, limit int) ([]entry, error) {
	return readEntries(on.QueryContext(ctx, p.text(`select "offset", coalesce({payloadSize}, 0) from {table}
		where "offset" > $1 and "offset" <= $2 order by "offset" limit $3`), after, last, limit))
}

const (
	isListed    = `"offset" = any (array(select unnest(string_to_array($1::text, ',')::bigint[])))`
	deleteQuery = `delete from {table} where ` + isListed + ` and {stamp} = any (string_to_array($2::text, ',')::bigint[])`
)

func (p postgreSQL) load(ctx context.Context, on querier, offsets []int64) ([]stored, error) {
	return readStored(on.QueryContext(ctx, p.text(`select "offset", {stamp}, payload from {table} where `+isListed+` order by "offset"`), commas(offsets)))
}

func (p postgreSQL) delete(ctx context.Context, on querier, published []rowID) error {
	offsets, stamps := split(published)
	deleted, err := tables.Affected(on.ExecContext(ctx, p.text(deleteQuery), commas(offsets), commas(stamps)))
	if err == nil && deleted < int64(len(published)) {
		_, err = on.ExecContext(ctx, p.text(movedLeaseQuery), 0.0, maxMessages, fmt.Sprint(offsets[0]))
	}
	return err
}

func (p postgreSQL) backlog(ctx context.Context, on querier) (messages int, seconds float64, err error) {
	err = on.QueryRowContext(ctx, p.text(`select count(*), coalesce(extract(epoch from timezone('UTC', now()) - min(created_at)), 0)::float8
		from {table}`)).Scan(&messages, &seconds)
	return messages, seconds, err
}
