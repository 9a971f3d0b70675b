package dialect

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// postgreSQLDelayed is the [DelayedTable] for PostgreSQL.
type postgreSQLDelayed struct {
	outbox postgreSQL
}

func (p postgreSQL) OpenDelayed(ctx context.Context, cfg Config) (DelayedTable, error) {
	schema := tables.Unquote(strings.TrimSuffix(p.table, cfg.MigrationSet.Table))
	if _, err := migrations.FindOnPostgreSQL(ctx, p.db, cfg.log(), schema, cfg.MigrationSet.Delayed()); err != nil {
		return nil, err
	}

	d := postgreSQLDelayed{outbox: p}
	if err := migrations.CheckCitus(ctx, p.db, cfg.log(), d.TableName()); err != nil {
		return nil, err
	}
	return d, nil
}

func (d postgreSQLDelayed) TableName() string {
	return d.outbox.table + migrations.DelayedSuffix
}

// pgInsertDelayedQuery stores messages and returns their location. It treats other databases just
// as [pgInsertQuery] does. $3 is this process's time in microseconds, and [DelayedTable] explains
// the conversion.
const pgInsertDelayedQuery = `insert into %s (due_at, envelope)
	select to_timestamp(due + round(date_part('epoch', statement_timestamp()) - $3::bigint / 1e6) + 0.5), envelope
	from (values %s) message (due, envelope)
	where (select case when current_database() = $1::text then true
		else pg_sequence_last_value(pg_get_serial_sequence($2, 'id')::regclass) is not null end)
	returning ` + pgLocationColumns

func (d postgreSQLDelayed) Insert(ctx context.Context, tx any, messages []EncodedMessage) (Location, error) {
	query, args := d.buildInsert(messages)
	return d.outbox.runInsert(ctx, tx, query, args)
}

func (d postgreSQLDelayed) InsertInOwnTx(ctx context.Context, conn *sql.Conn, messages []EncodedMessage) error {
	query, args := d.buildInsert(messages)

	// Reading the result confirms that the query's condition let the messages through.
	var loc Location
	return conn.QueryRowContext(ctx, query, args...).Scan(&loc.Server, &loc.Database)
}

func (d postgreSQLDelayed) buildInsert(messages []EncodedMessage) (string, []any) {
	args := make([]any, 0, 3+2*len(messages))
	args = append(args, d.outbox.database, d.TableName(), time.Now().UnixMicro())

	rows := make([]string, len(messages))
	for i, msg := range messages {
		args = append(args, msg.DueAt.Unix(), msg.Envelope)
		rows[i] = fmt.Sprintf("($%d::bigint, $%d::bytea)", len(args)-1, len(args))
	}

	return fmt.Sprintf(pgInsertDelayedQuery, d.TableName(), strings.Join(rows, ", ")), args
}

// Peek uses Exec for the same reason as [postgreSQL.Peek]. It compares the time outside the
// subquery, so that the planner uses the index no matter how many messages it expects to be due.
func (d postgreSQLDelayed) Peek(ctx context.Context, conn *sql.Conn) (bool, error) {
	const query = `select 1 where pg_is_in_recovery()
		or (select due_at from {delayed} order by due_at limit 1) <= {nextCheck}`
	return execAffected(ctx, conn, d.expand(query))
}

func (d postgreSQLDelayed) Lock(ctx context.Context, q Querier) error {
	// The alias lets package idempotencytest tell this statement from a handler's own lock.
	_, err := q.ExecContext(ctx, pgLockQuery+" as idempotency_outbox_delayed", d.TableName())
	return err
}

func (d postgreSQLDelayed) List(ctx context.Context, q Querier, limit int) ([]DelayedEntry, error) {
	const query = `select id, octet_length(envelope),
			(date_part('epoch', due_at) * 1e6)::bigint, (date_part('epoch', statement_timestamp()) * 1e6)::bigint
		from {delayed} where due_at <= {nextCheck} order by due_at, id limit $1`
	return queryDelayedEntries(ctx, q, d.expand(query), limit)
}

// pgMoveQuery moves the messages whose IDs are in the comma-separated list $1. It fills in the same
// columns as [pgInsertQuery].
const pgMoveQuery = `with due as (
		delete from {delayed} where id = any (array(select unnest(string_to_array($1::text, ',')::bigint[])))
		returning id, due_at, envelope
	), moved as (
		insert into {table} (uuid, payload, metadata, transaction_id)
		select gen_random_uuid(), {payload}, '{}', pg_current_xact_id() from due order by due_at, id
		returning "offset"
	)
	select min("offset"), max("offset") from moved`

func (d postgreSQLDelayed) Move(ctx context.Context, q Querier, ids []int64) (OffsetRange, error) {
	var offsets OffsetRange
	err := q.QueryRowContext(ctx, d.expand(pgMoveQuery), joinInts(ids)).Scan(&offsets.First, &offsets.Last)
	return offsets, err
}

// expand replaces the placeholders in a statement.
func (d postgreSQLDelayed) expand(statement string) string {
	payload := "envelope"
	if d.outbox.payloadType != "bytea" {
		payload = "convert_from(envelope, 'UTF8')::" + d.outbox.payloadType
	}

	return tables.Placeholders{
		"table":     d.outbox.table,
		"delayed":   d.TableName(),
		"payload":   payload,
		"nextCheck": fmt.Sprintf("statement_timestamp() + interval '%d second'", dueCheckSeconds),
	}.Expand(statement)
}
