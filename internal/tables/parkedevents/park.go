package parkedevents

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Park implements [parked.Table].
func (t *Table) Park(ctx context.Context, e parked.Event, f parked.Failure, limits parked.Limits) error {
	event := newIncomingEvent(e, f)

	maxBytes := min(cmp.Or(limits.Bytes, maxMessageBytes), maxMessageBytes)
	if event.size.bytes > maxBytes {
		reason := fmt.Sprintf("its size is %d bytes, but the limit is %d bytes", event.size.bytes, maxBytes)
		return t.rejectTooLarge(ctx, event.Name, reason)
	}

	var result parkResult
	err := t.transact(ctx, t.eventLimit, durable, func(conn tables.Conn) (err error) {
		result, err = t.parkInTx(ctx, conn, event, limits)
		return err
	})
	if errors.Is(err, tables.ErrTooLong) {
		reason := fmt.Sprintf("its size is %d bytes, which can double when it's sent to MySQL; "+
			"raise the server's max_allowed_packet and restart your service",
			event.size.bytes)
		return t.rejectTooLarge(ctx, event.Name, reason)
	}
	if err != nil {
		return tables.WrapError("park an event", err)
	}
	return result.declined
}

type parkResult struct {
	// declined says why the event wasn't parked: it's already processed, or parking is full. It
	// isn't returned as the transaction's error, because a failed transaction loses its connection.
	declined error
}

// parkInTx takes the locks that parking needs and adds the event.
func (t *Table) parkInTx(
	ctx context.Context, conn tables.Conn, event incomingEvent, limits parked.Limits,
) (parkResult, error) {
	key := idempotency.Key{SubscriberID: event.SubscriberID, EventID: event.EventID}
	isClaimed, err := t.lockClaim(ctx, conn, key)
	if err != nil {
		return parkResult{}, err
	}
	if isClaimed && !event.DespiteClaim {
		return parkResult{declined: parked.ErrClaimed}, nil
	}

	c := t.coordinatorFor(event.Name)
	if err := c.lockPark(ctx); err != nil {
		return parkResult{}, err
	}
	defer c.unlockPark()

	tx, err := t.lockName(ctx, conn, event.Name)
	if err != nil {
		return parkResult{}, err
	}

	err = tx.add(ctx, event, limits)
	if errors.Is(err, parked.ErrFull) {
		return parkResult{declined: err}, tx.markFull(ctx)
	}
	return parkResult{}, err
}

// add stores the event at the end of its queue, unless it's already parked. It returns
// [parked.ErrFull] if the event would exceed a limit.
func (tx nameTx) add(ctx context.Context, event incomingEvent, limits parked.Limits) error {
	isParked, err := tx.isAlreadyParked(ctx, event)
	if err != nil {
		return err
	}
	if isParked {
		// The existing copy is durable once we commit: locking the name wrote a row, so COMMIT
		// waits for the standbys even though we insert nothing.
		return nil
	}

	nameLimit := usage{events: limits.Events, bytes: limits.Bytes}
	if err := tx.total.plus(event.size).checkLimit("the handler", nameLimit); err != nil {
		return err
	}

	head, err := tx.findHead(ctx, event.queueHash)
	if err != nil {
		return err
	}
	if head == nil {
		return tx.insertEvent(ctx, event, event.size)
	}
	return tx.addBehind(ctx, head, event, limits)
}

// isAlreadyParked reports whether a parked copy of the event makes it unnecessary to store this
// one.
func (tx nameTx) isAlreadyParked(ctx context.Context, event incomingEvent) (bool, error) {
	if event.EventID == "" {
		return false, nil
	}

	var copies, queuedCopies int
	err := tx.conn.Scan(ctx, tx.countCopies, []any{event.eventHash, event.contentHash}, &copies, &queuedCopies)
	if err != nil {
		return false, err
	}

	if event.IsAside {
		return copies > 0, nil
	}

	// A copy that was refused and set aside can't stand in for an accepted message. The new message
	// may have corrected metadata, and later events with its ordering key have to wait for it.
	return queuedCopies > 0, nil
}

// addBehind appends the event to an existing queue, and adds it to the totals in the queue's head.
func (tx nameTx) addBehind(ctx context.Context, head *row, event incomingEvent, limits parked.Limits) error {
	queueTotal := head.queueTotal.plus(event.size)
	queueLimit := usage{events: limits.KeyEvents, bytes: limits.KeyBytes}
	if err := queueTotal.checkLimit("the ordering key", queueLimit); err != nil {
		return err
	}

	event.State = parked.Behind

	// On PostgreSQL, the insert can update the head's totals itself, but it can't promote a head
	// that's still marked as behind.
	if tx.isPostgreSQL() && head.state != parked.Behind {
		args := append(tx.insertArgs(event, usage{}), head.id)
		return tx.exec(ctx, tx.insertAndCount, args...)
	}

	if err := tx.promoteOrUpdateHead(ctx, head, queueTotal); err != nil {
		return err
	}
	return tx.insertEvent(ctx, event, usage{})
}

// insertEvent inserts the event's row with the given queue totals, and adds the event to the name's
// totals.
func (tx nameTx) insertEvent(ctx context.Context, event incomingEvent, queueTotal usage) error {
	args := tx.insertArgs(event, queueTotal)
	if tx.isPostgreSQL() {
		const noHead int64 = 0 // matches no row
		return tx.exec(ctx, tx.insertAndCount, append(args, noHead)...)
	}

	if err := tx.exec(ctx, tx.insert, args...); err != nil {
		return err
	}
	return tx.addToNameTotal(ctx, event.size)
}

// rejectTooLarge returns [parked.ErrTooLarge] with the given reason. It also marks the name as
// full, because the web UI would otherwise show no trace of the message that's now held.
func (t *Table) rejectTooLarge(ctx context.Context, name, reason string) error {
	markErr := t.withNameLock(ctx, name, func(tx nameTx) error {
		return tx.markFull(ctx)
	})

	tooLarge := fmt.Errorf("%w: %s", parked.ErrTooLarge, reason)
	return errors.Join(tooLarge, tables.WrapError("park an event", markErr))
}

// markFull records that an event didn't fit, which operators see as [parked.Stats.IsFull].
func (tx nameTx) markFull(ctx context.Context) error {
	return tx.exec(ctx, tx.noteFull, tx.name)
}

// clearFull undoes [nameTx.markFull].
func (tx nameTx) clearFull(ctx context.Context) error {
	return tx.exec(ctx, tx.noteRoom, tx.name)
}
