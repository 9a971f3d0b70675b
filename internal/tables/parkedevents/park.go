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
		return t.rejectTooLarge(ctx, event, fmt.Sprint("and the limit is ", maxBytes))
	}

	var declined error
	err := t.transact(ctx, t.eventLimit, durable, func(conn tables.Conn) (err error) {
		declined, err = t.parkInTx(ctx, conn, event, limits)
		return err
	})
	if errors.Is(err, tables.ErrTooLong) {
		return t.rejectTooLarge(ctx, event, "which may count twice; raise max_allowed_packet of the server")
	}
	if err != nil {
		return tables.WrapError("park an event", err)
	}
	return declined
}

// parkInTx takes the locks that parking needs and adds the event. If the event is already processed
// or parking is full, declined says so. That's separate from err because a failed transaction loses
// its connection.
func (t *Table) parkInTx(
	ctx context.Context, conn tables.Conn, event incomingEvent, limits parked.Limits,
) (declined, err error) {
	key := idempotency.Key{SubscriberID: event.SubscriberID, EventID: event.EventID}
	isClaimed, err := t.lockClaim(ctx, conn, key)
	if err != nil {
		return nil, err
	}
	if isClaimed && !event.DespiteClaim {
		return parked.ErrClaimed, nil
	}

	c := t.coordinatorFor(event.Name)
	if err := c.lockPark(ctx); err != nil {
		return nil, err
	}
	defer c.unlockPark()

	tx, err := t.lockName(ctx, conn, event.Name)
	if err != nil {
		return nil, err
	}

	err = tx.add(ctx, event, limits)
	if errors.Is(err, parked.ErrFull) {
		declined = err
		return declined, tx.markFull(ctx)
	}
	return nil, err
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
		return tx.insertEvent(ctx, event, event.size, noHeadUpdate)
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
	if tx.insertAndCount != "" && head.state != parked.Behind {
		return tx.insertEvent(ctx, event, usage{}, head.id)
	}

	if err := tx.updateHead(ctx, head, queueTotal); err != nil {
		return err
	}
	return tx.insertEvent(ctx, event, usage{}, noHeadUpdate)
}

// noHeadUpdate is a headID for [nameTx.insertEvent] that matches no row.
const noHeadUpdate = 0

// insertEvent inserts the event's row with the given queue totals, and adds the event to the name's
// totals. On PostgreSQL, it also adds the event to the totals in the row with headID.
func (tx nameTx) insertEvent(ctx context.Context, event incomingEvent, queueTotal usage, headID int64) error {
	args := []any{
		event.Name,
		event.queueHash,
		tx.revision, // place
		queueTotal.events,
		queueTotal.bytes,
		event.size.bytes,
		event.eventHash,
		event.contentHash,
		string(event.State),
		event.group,
		tx.revision, // joined
		event.Attempts,
		event.Failures,
		event.DespiteClaim,
		event.Delay.Microseconds(),
		event.SubscriberID,
		event.EventID,
		blob(event.Error),
		blob(event.Fingerprint),
		blob(event.Topic),
		blob(event.Key),
		blob(event.Message.UUID),
		blob(event.Context),
		event.metadata,
		blob(event.Message.Payload),
	}
	if tx.insertAndCount != "" {
		return tx.exec(ctx, tx.insertAndCount, append(args, headID)...)
	}

	if err := tx.exec(ctx, tx.insert, args...); err != nil {
		return err
	}
	return tx.addToNameTotal(ctx, event.size)
}

// rejectTooLarge returns [parked.ErrTooLarge] with the given detail. It also marks the name as
// full, because the web UI would otherwise show no trace of the message that's now held.
func (t *Table) rejectTooLarge(ctx context.Context, event incomingEvent, detail string) error {
	markErr := t.withNameLock(ctx, event.Name, func(tx nameTx) error {
		return tx.markFull(ctx)
	})

	tooLarge := fmt.Errorf("%w: it has %d bytes, %s", parked.ErrTooLarge, event.size.bytes, detail)
	return errors.Join(tooLarge, tables.WrapError("park an event", markErr))
}

// markFull records that an event didn't fit, which operators see as [parked.Stats.IsFull].
func (tx nameTx) markFull(ctx context.Context) error {
	return tx.exec(ctx, tx.noteFull, tx.name)
}
