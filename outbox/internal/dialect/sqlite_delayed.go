package dialect

import (
	"context"
	"database/sql"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// sqliteDelayed is the [DelayedTable] for SQLite. The database shares this process's clock, so due
// times need no conversion.
type sqliteDelayed struct {
	outbox *sqlite
}

func (s *sqlite) OpenDelayed(ctx context.Context, cfg Config) (DelayedTable, error) {
	if _, err := migrations.FindOnSQLite(ctx, s.pool, cfg.MigrationSet.Delayed()); err != nil {
		return nil, err
	}
	return sqliteDelayed{outbox: s}, nil
}

func (d sqliteDelayed) TableName() string {
	return d.outbox.table + migrations.DelayedSuffix
}

func (d sqliteDelayed) Insert(ctx context.Context, tx any, messages []EncodedMessage) (Location, error) {
	query, args := d.buildInsert(messages)
	return d.outbox.runInsert(ctx, tx, query, args)
}

func (d sqliteDelayed) InsertInOwnTx(ctx context.Context, conn *sql.Conn, messages []EncodedMessage) error {
	query, args := d.buildInsert(messages)
	return d.outbox.execWrite(ctx, conn, query, args...)
}

func (d sqliteDelayed) buildInsert(messages []EncodedMessage) (string, []any) {
	args := make([]any, 0, 2*len(messages))
	for _, msg := range messages {
		args = append(args, msg.DueAt.UTC().Format(tables.SQLiteTimeLayout), msg.Envelope)
	}

	query := "insert into {delayed} (due_at, envelope) values (?, ?)" + strings.Repeat(", (?, ?)", len(messages)-1)
	return d.expand(query), args
}

func (d sqliteDelayed) Peek(ctx context.Context, conn *sql.Conn) (bool, error) {
	entries, err := d.List(ctx, conn, 1)
	return len(entries) > 0, err
}

// Lock does nothing, because Move makes [sqlite.Transact] start over with the write lock.
func (sqliteDelayed) Lock(context.Context, Querier) error {
	return nil
}

func (d sqliteDelayed) List(ctx context.Context, q Querier, limit int) ([]DelayedEntry, error) {
	const query = `select id, length(envelope), {microseconds due_at}, {microseconds 'now'}
		from {delayed} where due_at <= {time ?} order by due_at, id limit ?`
	return queryDelayedEntries(context.WithoutCancel(ctx), q, d.expand(query), dueCheckSeconds, limit)
}

func (d sqliteDelayed) Move(ctx context.Context, q Querier, ids []int64) (OffsetRange, error) {
	batch := DelayedRows(d, ids)

	copyQuery := "insert into {table} (envelope) select envelope from " + batch + " order by due_at, id"
	if err := d.outbox.execWrite(ctx, q, copyQuery); err != nil {
		return OffsetRange{}, err
	}
	if err := d.outbox.execWrite(ctx, q, "delete from "+batch); err != nil {
		return OffsetRange{}, err
	}

	// The new offsets are consecutive, since there's only one writer.
	var offsets OffsetRange
	row := d.outbox.queryRow(ctx, q, "select last_insert_rowid() - ? + 1, last_insert_rowid()", len(ids))
	err := row.Scan(&offsets.First, &offsets.Last)
	return offsets, err
}

// expand replaces the placeholders in a statement. {microseconds T} stands for T as a Unix time.
func (d sqliteDelayed) expand(statement string) string {
	return tables.Placeholders{
		"delayed":      d.TableName(),
		"microseconds": "cast(round((julianday({arg}) - julianday('1970-01-01')) * 86400000) as integer) * 1000",
	}.Expand(d.outbox.expand(statement))
}
