package outboxes

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// Recorder says how to record changed messages in the audit log.
type Recorder struct {
	Table    *audit.Table
	Author   *audit.Author
	Describe func(Message) audit.Subject
}

// writeRecorded runs change in a transaction, which also records the messages that change returns.
// It returns their number. After Ctrl+C, it gets time to finish, since interrupting it would leave it
// unclear whether the transaction has committed.
func (t *Tables) writeRecorded(
	ctx context.Context, table messageTable, msgs []Message, recorder Recorder,
	change func(context.Context, tables.Conn) ([]Message, error),
) (int64, error) {
	txCtx, cancel := wait.Outlast(ctx, ctx.Done(), responseTimeout)
	defer cancel()

	var subjects []audit.Subject
	var receipt audit.Receipt
	var begunAt time.Time
	err := t.write(txCtx, table, msgs, func(txCtx context.Context, conn tables.Conn) error {
		begunAt = time.Now()

		changed, err := change(txCtx, conn)
		if err != nil || len(changed) == 0 {
			return err
		}

		for _, msg := range changed {
			subjects = append(subjects, recorder.Describe(msg))
		}
		receipt, err = recorder.Table.SaveIn(txCtx, conn, recorder.Author, subjects)
		return err
	})
	if err != nil {
		return 0, err
	}
	receipt.ReportUnsaved()

	// SQLite's writers poll for the lock instead of queuing, so the service needs gaps to get it.
	if t.tables.IsEmbedded() {
		wait.Sleep(ctx, min(time.Since(begunAt), time.Second))
	}
	return int64(len(subjects)), nil
}
