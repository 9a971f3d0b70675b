package outbox

import (
	"context"
	"database/sql"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

const (
	// dryRunTopic is the topic of the test message, which is never committed.
	dryRunTopic = "rehearsal"

	// dryRunShardKey is a shard key that every kind of Vitess vindex accepts.
	dryRunShardKey = "0"
)

// txCheck looks for a setup problem, using a transaction that will be rolled back.
type txCheck func(ctx context.Context, tx *sql.Tx) error

func (p postgreSQL) dryRun(ctx context.Context, o *Outbox) error {
	return o.dryRunOnPostgreSQL(ctx, p.checkPrivileges)
}

func (p postgreSQLUnleased) dryRun(ctx context.Context, o *Outbox) error {
	return o.dryRunOnPostgreSQL(ctx, p.checkPrivileges)
}

func (m mySQL) dryRun(ctx context.Context, o *Outbox) error {
	return o.storeAndRollBack(ctx, sql.LevelReadCommitted, m.checkPrivileges)
}

// dryRun only has to store a message, because Vitess has a single privilege for all writes. It sets
// no isolation level, which Vitess would keep in the session after the transaction.
func (vitess) dryRun(ctx context.Context, o *Outbox) error {
	return o.storeAndRollBack(OnShard(ctx, dryRunShardKey), sql.LevelDefault)
}

// dryRun doesn't store a message, since that would mean waiting for a running handler's write lock.
func (s *sqlite) dryRun(ctx context.Context, o *Outbox) error {
	return s.inReadTx(ctx, func(conn *sql.Conn) error {
		if err := o.refreshLocation(ctx, conn); err != nil {
			return err
		}
		return s.checkWritable(ctx, conn)
	})
}

func (postgreSQLDelayed) dryRun(ctx context.Context, o *Outbox) error {
	return o.delayAndRollBack(ctx)
}

func (mySQLDelayed) dryRun(ctx context.Context, o *Outbox) error {
	return o.delayAndRollBack(ctx)
}

// dryRun only reads, since [sqlite.dryRun] has already shown that the database is writable.
func (d sqliteDelayed) dryRun(ctx context.Context, _ *Outbox) error {
	return d.outbox.inReadTx(ctx, func(conn *sql.Conn) error {
		_, err := d.list(ctx, conn, 1)
		return err
	})
}

// delayAndRollBack tries out the statements for delayed messages in a transaction that it then
// rolls back.
func (o *Outbox) delayAndRollBack(ctx context.Context) error {
	tx, err := o.db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()

	msg := message.NewMessageWithContext(InTx(ctx, tx), "", nil)
	delay.Message(msg, delay.For(time.Hour))
	if err := o.Publish(dryRunTopic, msg); err != nil {
		return err
	}

	if _, err := o.delayed.list(ctx, tx, 1); err != nil {
		return err
	}

	// No message has this ID, so nothing is moved.
	_, err = o.delayed.move(ctx, tx, []int64{0})
	return err
}

// dryRunOnPostgreSQL checks the table's sequence as well as the role's privileges. Only on
// PostgreSQL can a sequence fall behind its table.
func (o *Outbox) dryRunOnPostgreSQL(ctx context.Context, checkPrivileges txCheck) error {
	// Read the highest offset before the transaction begins, since a transaction that reads and
	// then writes can deadlock with another instance's migration.
	highestOffset, err := o.dialect.lastOffset(ctx, o.db)
	if err != nil {
		return err
	}

	return o.storeAndRollBack(ctx, sql.LevelReadCommitted, func(ctx context.Context, tx *sql.Tx) error {
		if highestOffset > 0 {
			if err := o.checkSequence(ctx, tx, highestOffset); err != nil {
				return err
			}
		}
		return checkPrivileges(ctx, tx)
	})
}

// storeAndRollBack records the outbox's location, stores a test message and runs the checks, all in
// one transaction that it then rolls back.
func (o *Outbox) storeAndRollBack(ctx context.Context, isolation sql.IsolationLevel, checks ...txCheck) error {
	tx, err := o.db.BeginTx(ctx, &sql.TxOptions{Isolation: isolation})
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()

	if err := o.refreshLocation(ctx, tx); err != nil {
		return err
	}

	msg := message.NewMessageWithContext(InTx(ctx, tx), "", nil)
	if err := o.Publish(dryRunTopic, msg); err != nil {
		return err
	}

	for _, check := range checks {
		if err := check(ctx, tx); err != nil {
			return err
		}
	}
	return nil
}

// checkSequence logs an error if the message just stored in tx didn't raise the highest offset,
// which means that the table's sequence has fallen behind its rows.
func (o *Outbox) checkSequence(ctx context.Context, tx *sql.Tx, highestBefore int64) error {
	highestAfter, err := o.dialect.lastOffset(ctx, tx)
	if err != nil {
		// The error has aborted tx, so the next statement would fail without showing the cause.
		return err
	}

	if highestAfter == highestBefore {
		const text = "idempotency: outbox has a sequence that is behind the highest message number in its table, " +
			"so new messages will be sent ahead of older ones; " +
			"advance the sequence with setval (see docs/tables.md#move-the-database)"
		logs.To(o.logger).ErrorContext(ctx, text, "table", o.table, "highest_number", highestBefore)
	}
	return nil
}
