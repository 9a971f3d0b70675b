package outbox

import (
	"context"
	"database/sql"
)

// dryRunShardKey is a shard key that every kind of Vitess vindex accepts.
const dryRunShardKey = "0"

// dryRunStep is a part of a dry run, which uses a transaction that will be rolled back.
type dryRunStep func(ctx context.Context, tx querier) error

func (p postgreSQL) dryRun(ctx context.Context, locate, store dryRunStep) error {
	return p.dryRunWith(ctx, locate, store, p.checkPrivileges)
}

func (p postgreSQLUnleased) dryRun(ctx context.Context, locate, store dryRunStep) error {
	return p.dryRunWith(ctx, locate, store, p.checkPrivileges)
}

func (m mySQL) dryRun(ctx context.Context, locate, store dryRunStep) error {
	return m.runAndRollBack(ctx, sql.LevelReadCommitted, locate, store, m.checkPrivileges)
}

// dryRun only has to store a message, because Vitess has a single privilege for all writes. It sets
// no isolation level, which Vitess would keep in the session after the transaction.
func (v vitess) dryRun(ctx context.Context, locate, store dryRunStep) error {
	return v.runAndRollBack(withShardKey(ctx, dryRunShardKey), sql.LevelDefault, locate, store)
}

// dryRun doesn't store a message, since that would mean waiting for a running handler's write lock.
func (s *sqlite) dryRun(ctx context.Context, locate, _ dryRunStep) error {
	return s.inReadTx(ctx, func(conn *sql.Conn) error {
		if err := locate(ctx, conn); err != nil {
			return err
		}
		return s.checkWritable(ctx, conn)
	})
}

func (d postgreSQLDelayed) dryRun(ctx context.Context, store dryRunStep) error {
	return d.outbox.delayAndRollBack(ctx, d, store)
}

func (d mySQLDelayed) dryRun(ctx context.Context, store dryRunStep) error {
	return d.outbox.delayAndRollBack(ctx, d, store)
}

// dryRun only reads, since [sqlite.dryRun] has already shown that the database is writable.
func (d sqliteDelayed) dryRun(ctx context.Context, _ dryRunStep) error {
	return d.outbox.inReadTx(ctx, func(conn *sql.Conn) error {
		_, err := d.list(ctx, conn, 1)
		return err
	})
}

// delayAndRollBack tries out the statements for delayed messages in a transaction that it then
// rolls back.
func (p serverPool) delayAndRollBack(ctx context.Context, table delayedTable, store dryRunStep) error {
	return p.runAndRollBack(ctx, sql.LevelReadCommitted, store, func(ctx context.Context, tx querier) error {
		if _, err := table.list(ctx, tx, 1); err != nil {
			return err
		}

		// No message has this ID, so nothing is moved.
		_, err := table.move(ctx, tx, []int64{0})
		return err
	})
}

// dryRunWith checks the table's sequence as well as the role's privileges. Only on PostgreSQL can a
// sequence fall behind its table.
func (p postgreSQL) dryRunWith(ctx context.Context, locate, store, checkPrivileges dryRunStep) error {
	// Read the highest offset before the transaction begins, since a transaction that reads and
	// then writes can deadlock with another instance's migration.
	highestOffset, err := p.lastOffset(ctx, p.db)
	if err != nil {
		return err
	}

	return p.runAndRollBack(ctx, sql.LevelReadCommitted, locate, store, func(ctx context.Context, tx querier) error {
		if highestOffset > 0 {
			if err := p.checkSequence(ctx, tx, highestOffset); err != nil {
				return err
			}
		}
		return checkPrivileges(ctx, tx)
	})
}

// runAndRollBack runs the steps in one transaction that it then rolls back.
func (p serverPool) runAndRollBack(ctx context.Context, isolation sql.IsolationLevel, steps ...dryRunStep) error {
	tx, err := p.db.BeginTx(ctx, &sql.TxOptions{Isolation: isolation})
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()

	for _, step := range steps {
		if err := step(ctx, tx); err != nil {
			return err
		}
	}
	return nil
}

// checkSequence logs an error if the message just stored in tx didn't raise the highest offset,
// which means that the table's sequence has fallen behind its rows.
func (p postgreSQL) checkSequence(ctx context.Context, tx querier, highestBefore int64) error {
	highestAfter, err := p.lastOffset(ctx, tx)
	if err != nil {
		// The error has aborted tx, so the next statement would fail without showing the cause.
		return err
	}

	if highestAfter == highestBefore {
		const text = "idempotency: outbox has a sequence that is behind the highest message number in its table, " +
			"so new messages will be sent ahead of older ones; " +
			"advance the sequence with setval (see docs/tables.md#move-the-database)"
		p.log.ErrorContext(ctx, text, "table", p.table, "highest_number", highestBefore)
	}
	return nil
}
