package outbox

import (
	"context"
	"database/sql"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// dryRunShardKey is a shard key that every kind of Vitess vindex accepts.
const dryRunShardKey = "0"

// dryRun catches setup problems at startup by storing a message and rolling it back. It also
// records the outbox's location for the first time.
func (o *Outbox) dryRun(ctx context.Context) error {
	txOptions := &sql.TxOptions{Isolation: sql.LevelReadCommitted}
	var highestOffset int64

	switch d := o.dialect.(type) {
	case *sqlite:
		// Storing a message would mean waiting for a running handler's write lock.
		return d.checkWritable(ctx, o.refreshLocation)

	case *vitess:
		// Vitess would keep the isolation level in the session after the transaction.
		txOptions = nil
		ctx = OnShard(ctx, dryRunShardKey)

	case postgreSQL, postgreSQLUnleased:
		// Only on PostgreSQL can a sequence fall behind its table. Read the highest offset before
		// the transaction begins, since a transaction that reads and then writes can deadlock with
		// another instance's migration.
		var err error
		highestOffset, err = d.lastOffset(ctx, o.db)
		if err != nil {
			return err
		}
	}

	tx, err := o.db.BeginTx(ctx, txOptions)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()

	if err := o.refreshLocation(ctx, tx); err != nil {
		return err
	}

	msg := message.NewMessageWithContext(InTx(ctx, tx), "", nil)
	if err := o.Publish("rehearsal", msg); err != nil {
		return err
	}
	if highestOffset > 0 {
		o.checkSequence(ctx, tx, highestOffset)
	}

	return o.dialect.checkPrivileges(ctx, tx)
}

// checkSequence logs an error if the message just stored in tx didn't raise the highest offset,
// which means that the table's sequence has fallen behind its rows.
func (o *Outbox) checkSequence(ctx context.Context, tx *sql.Tx, highestBefore int64) {
	highestAfter, err := o.dialect.lastOffset(ctx, tx)
	if err != nil {
		// The check is only a diagnostic, so the dry run continues without it.
		return
	}

	if highestAfter == highestBefore {
		const text = "idempotency: outbox has a sequence that is behind, so new messages overtake those that wait; " +
			"raise it above the highest number with setval"
		logs.To(o.logger).ErrorContext(ctx, text, "table", o.table, "highest_number", highestBefore)
	}
}
