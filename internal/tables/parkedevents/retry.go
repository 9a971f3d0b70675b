package parkedevents

import (
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// Retry implements [parked.Operator]. It only makes the selected events due, and leaves it to the
// workers to lease and run them.
func (t *Table) Retry(ctx context.Context, s parked.Selection) (int64, error) {
	retried, err := t.applyToSelection(ctx, s, t.retryBatch)
	return retried, tables.WrapError("retry parked events", err)
}

func (t *Table) retryBatch(ctx context.Context, batch eventSet) (int64, error) {
	return t.transactAudited(ctx, t.tables.Writers, func(conn tables.Conn) ([]audit.Subject, error) {
		return t.retryInTx(ctx, conn, batch)
	})
}

// retryInTx makes the batch's events due, except for those that have to wait behind another.
func (t *Table) retryInTx(ctx context.Context, conn tables.Conn, batch eventSet) ([]audit.Subject, error) {
	tx, err := t.lockName(ctx, conn, batch.name)
	if err != nil {
		return nil, err
	}

	rows, err := t.findRows(ctx, conn, batch.ids, batch.filter)
	if err != nil {
		return nil, err
	}
	heads := slices.DeleteFunc(rows, func(r row) bool { return r.state == parked.Behind })
	if len(heads) == 0 {
		return nil, nil
	}

	if err := tx.makeDue(ctx, heads); err != nil {
		return nil, err
	}
	return tx.auditSubjects(ctx, heads)
}

func (tx nameTx) makeDue(ctx context.Context, rows []row) error {
	return tx.execOnRows(ctx, rows, "update {schema}idempotency_parked {usePrimaryKey} set state = 'retrying', due_at = {now}")
}
