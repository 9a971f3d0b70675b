package outbox

import (
	"context"
	"database/sql"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// sqliteDelayed is the [delayedTable] for SQLite. The database shares this process's clock, so due
// times need no conversion.
type sqliteDelayed struct {
	outbox *sqlite
}

func (s *sqlite) openDelayed(ctx context.Context, cfg tableConfig) (delayedTable, error) {
	if _, err := migrations.FindOnSQLite(ctx, s.pool, cfg.migrationSet.Delayed()); err != nil {
		return nil, err
	}
	return sqliteDelayed{outbox: s}, nil
}

func (d sqliteDelayed) tableName() string {
	return d.outbox.table + migrations.DelayedSuffix
}

func (d sqliteDelayed) insert(ctx context.Context, tx any, messages []encodedMessage) (location, error) {
	query, args := d.buildInsert(messages)
	return d.outbox.runInsert(ctx, tx, query, args)
}

func (d sqliteDelayed) insertInOwnTx(ctx context.Context, conn *sql.Conn, messages []encodedMessage) error {
	query, args := d.buildInsert(messages)
	return d.outbox.execWrite(ctx, conn, query, args...)
}

func (d sqliteDelayed) buildInsert(messages []encodedMessage) (string, []any) {
	args := make([]any, 0, 2*len(messages))
	for _, msg := range messages {
		args = append(args, msg.dueAt.UTC().Format(tables.SQLiteTimeLayout), msg.envelope)
	}

	query := "insert into {delayed} (due_at, envelope) values (?, ?)" + strings.Repeat(", (?, ?)", len(messages)-1)
	return d.expand(query), args
}

func (d sqliteDelayed) peek(ctx context.Context, conn *sql.Conn) (bool, error) {
	entries, err := d.list(ctx, conn, 1)
	return len(entries) > 0, err
}

// lock does nothing, because move makes [sqlite.transact] start over with the write lock.
func (sqliteDelayed) lock(context.Context, querier) error {
	return nil
}

func (d sqliteDelayed) list(ctx context.Context, q querier, limit int) ([]delayedEntry, error) {
	const query = `select id, length(envelope), {microseconds due_at}, {microseconds 'now'}
		from {delayed} where due_at <= {time ?} order by due_at, id limit ?`
	return queryDelayedEntries(context.WithoutCancel(ctx), q, d.expand(query), dueCheckSeconds, limit)
}

func (d sqliteDelayed) move(ctx context.Context, q querier, ids []int64) (offsetRange, error) {
	batch := delayedRows(d, ids)

	copyQuery := "insert into {table} (envelope) select envelope from " + batch + " order by due_at, id"
	if err := d.outbox.execWrite(ctx, q, copyQuery); err != nil {
		return offsetRange{}, err
	}
	if err := d.outbox.execWrite(ctx, q, "delete from "+batch); err != nil {
		return offsetRange{}, err
	}

	// The new offsets are consecutive, since there's only one writer.
	var offsets offsetRange
	row := d.outbox.queryRow(ctx, q, "select last_insert_rowid() - ? + 1, last_insert_rowid()", len(ids))
	err := row.Scan(&offsets.first, &offsets.last)
	return offsets, err
}

// expand replaces the placeholders in a statement. {microseconds T} stands for T as a Unix time.
func (d sqliteDelayed) expand(statement string) string {
	return tables.Placeholders{
		"delayed":      d.tableName(),
		"microseconds": "cast(round((julianday({arg}) - julianday('1970-01-01')) * 86400000) as integer) * 1000",
	}.Expand(d.outbox.expand(statement))
}
