package dialect

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// mySQLDelayed is the [DelayedTable] for MySQL and MariaDB. See [mySQL] for why values are
// formatted into the statements rather than bound.
type mySQLDelayed struct {
	outbox mySQL
}

func (m mySQL) OpenDelayed(ctx context.Context, cfg Config) (DelayedTable, error) {
	d := mySQLDelayed{outbox: m}

	err := execute(ctx, m.db, cfg.MigrationSet.Delayed().Probe(m.schema))
	if code, _ := drivers.MySQLCode(err); code == sqlstate.NoTable {
		return nil, migrations.MissingOutboxError(d.TableName())
	}
	if err != nil {
		return nil, tables.AsWriteSetupError(ctx, err)
	}
	return d, nil
}

func (d mySQLDelayed) TableName() string {
	return d.outbox.table + migrations.DelayedSuffix
}

func (d mySQLDelayed) Insert(ctx context.Context, tx any, messages []EncodedMessage) (Location, error) {
	sqlTx, err := asMySQLTx(tx)
	if err != nil {
		return Location{}, err
	}

	if err := d.insertRows(ctx, sqlTx, messages); err != nil {
		return Location{}, err
	}

	return d.outbox.locateInsert(ctx, sqlTx)
}

func (d mySQLDelayed) InsertInOwnTx(ctx context.Context, conn *sql.Conn, messages []EncodedMessage) error {
	return d.insertRows(ctx, conn, messages)
}

// insertRows converts the due times to the database's clock, as [DelayedTable] explains.
func (d mySQLDelayed) insertRows(ctx context.Context, q Querier, messages []EncodedMessage) error {
	const dueAt = "timestamp '%s.5' + interval round(timestampdiff(microsecond, '%s', utc_timestamp(6)) / 1e6) second"

	now := time.Now().UTC().Format(tables.MySQLTimeLayout)
	rows := make([]mySQLRow, len(messages))
	for i, msg := range messages {
		rows[i] = mySQLRow{before: fmt.Sprintf(dueAt, msg.DueAt.UTC().Format(time.DateTime), now), envelope: msg.Envelope}
	}
	return d.outbox.runInsert(ctx, q, d.TableName()+" (due_at, envelope)", rows)
}

func (d mySQLDelayed) Peek(ctx context.Context, conn *sql.Conn) (bool, error) {
	return peekOnMySQL(ctx, conn, d.TableName(), d.expand("case when min(due_at) <= {nextCheck} then 1 end"))
}

// Lock borrows the row of the outbox's lease, without taking the lease. Locking the due messages
// themselves would mean waiting for handlers that haven't committed yet.
func (d mySQLDelayed) Lock(ctx context.Context, q Querier) error {
	var id int
	return q.QueryRowContext(ctx, d.expand("select id from {table}_lease limit 1 for update")).Scan(&id)
}

func (d mySQLDelayed) List(ctx context.Context, q Querier, limit int) ([]DelayedEntry, error) {
	const query = `select id, length(envelope),
			timestampdiff(microsecond, '1970-01-01', due_at), timestampdiff(microsecond, '1970-01-01', utc_timestamp(6))
		from {delayed} force index (due) where due_at <= {nextCheck} order by due_at, id limit %d`
	return queryDelayedEntries(ctx, q, d.expand(fmt.Sprintf(query, limit)))
}

func (d mySQLDelayed) Move(ctx context.Context, q Querier, ids []int64) (OffsetRange, error) {
	// The join forces primary key lookups, as in [mySQL.Delete]. Its condition is a WHERE clause
	// because the dry run can't turn off sql_safe_updates, under which MariaDB demands one.
	const (
		join        = "(%s) batch straight_join {delayed} force index (primary) where {delayed}.id = batch.id"
		copyQuery   = "insert into {table} (created_at, envelope) select utc_timestamp(6), envelope from %s order by batch.place"
		deleteQuery = "delete {delayed} from %s"
	)

	rows := make([]string, len(ids))
	for i, id := range ids {
		rows[i] = fmt.Sprintf("select %d as id, %d as place", id, i)
	}
	batch := fmt.Sprintf(join, strings.Join(rows, " union all "))

	err := execute(ctx, q, d.expand(fmt.Sprintf(copyQuery, batch)), d.expand(fmt.Sprintf(deleteQuery, batch)))
	if err != nil {
		return OffsetRange{}, err
	}

	// Despite its name, last_insert_id returns the first ID of a statement's rows.
	var offsets OffsetRange
	query := d.expand("select last_insert_id(), max(id) from {table} limit 1")
	err = q.QueryRowContext(ctx, query).Scan(&offsets.First, &offsets.Last)
	return offsets, err
}

// expand replaces the placeholders in a statement.
func (d mySQLDelayed) expand(statement string) string {
	return tables.Placeholders{
		"table":     d.outbox.table,
		"delayed":   d.TableName(),
		"nextCheck": fmt.Sprintf("utc_timestamp(6) + interval %d second", dueCheckSeconds),
	}.Expand(statement)
}
