package parkedevents

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// RunFirst implements [parked.Operator].
func (t *Table) RunFirst(ctx context.Context, id, headID int64) error {
	// A refusal isn't the transaction's error, because a failed transaction loses its connection.
	var declined error
	_, err := t.transactAudited(ctx, t.eventLimit, func(conn tables.Conn) ([]audit.Subject, error) {
		moved, err := t.runFirstInTx(ctx, conn, id, headID)
		if errors.Is(err, parked.ErrDeclined) {
			declined = err
			return nil, nil
		}
		declined = nil
		return moved, err
	})
	return cmp.Or(tables.WrapError("run a parked event first", err), declined)
}

// runFirstInTx takes the same locks on the head as [Table.correctInTx], for the same reasons.
func (t *Table) runFirstInTx(ctx context.Context, conn tables.Conn, id, headID int64) ([]audit.Subject, error) {
	const withoutContent = 0
	before, err := t.readOvertakable(ctx, conn, headID, withoutContent)
	if err != nil {
		return nil, err
	}
	if _, err := t.lockClaim(ctx, conn, before.claim.Key); err != nil {
		return nil, err
	}
	tx, err := t.lockName(ctx, conn, before.name)
	if err != nil {
		return nil, err
	}

	head, err := t.readOvertakable(ctx, conn, headID, maxMessageBytes)
	if err != nil {
		return nil, err
	}
	if head.claim.Key != before.claim.Key {
		return nil, errRestartTx
	}
	event, err := findRow(ctx, conn, t.readRow, id)
	if err != nil {
		return nil, err
	}
	if event == nil || event.state != parked.Behind || event.queueHash != head.queueHash {
		return nil, parked.ErrChanged
	}

	moved, err := tx.auditSubjects(ctx, []row{*event})
	if err != nil {
		return nil, err
	}
	return moved, tx.overtake(ctx, event, head)
}

// readOvertakable reads a queue's head, and declines if it can't go back to waiting right now.
func (t *Table) readOvertakable(ctx context.Context, conn tables.Conn, id int64, maxBytes int) (storedMessage, error) {
	head, found, err := t.readMessage(ctx, conn, id, maxBytes)
	if err != nil {
		return head, err
	}
	if !found || head.state == parked.Behind {
		return head, parked.ErrChanged
	}
	if head.isRunning {
		return head, fmt.Errorf("%w: the first event with this ordering key is being retried right now; "+
			"try again once the retry has finished", parked.ErrDeclined)
	}

	// A waiting event is retried when its turn comes, which would repeat a half-done event's writes.
	var halfDone int
	query := t.expand("select count(*) from {schema}idempotency_parked where id = ? and " + isHalfDone + " limit 1")
	if err := conn.Scan(ctx, query, []any{id, []byte(fault.HalfDoneText)}, &halfDone); err != nil || halfDone == 0 {
		return head, err
	}
	return head, fmt.Errorf("%w: the handler committed only part of its work for the first event with this ordering key; "+
		"fix that event's data, then retry or discard it", parked.ErrDeclined)
}

// overtake makes event the head of its queue, and puts the old head right behind it.
func (tx nameTx) overtake(ctx context.Context, event *row, head storedMessage) error {
	// A worker that has lost its lease may still be about to claim the old head. Changing the notes
	// makes that retry fail [Statements.Outdated], and zeroing held_until keeps it from renewing.
	if err := tx.invalidateWaitingRetries(ctx, head.id); err != nil {
		return err
	}
	demote := tx.expand(`update {schema}idempotency_parked set state = 'behind', line_events = 0, line_bytes = 0, held_until = 0, context = ? where id = ?`)
	if err := tx.exec(ctx, demote, withRevision(head.notes, tx.revision), head.id); err != nil {
		return err
	}

	// Positions start at the current time, so there's always room in front. An operator's
	// confirmation includes parked_at, and the extra microsecond voids one that was given for fewer
	// events than are now behind this one.
	advance := tx.expand("update {schema}idempotency_parked set place = ?, parked_at = parked_at + 1 where id = ?")
	if err := tx.exec(ctx, advance, head.position-1, event.id); err != nil {
		return err
	}
	return tx.promoteOrUpdateHead(ctx, event, head.queueTotal)
}
