package replay

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/rerun"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// callSource marks the copy's rows that hold a call's saved and changed request.
const callSource = "idempotency_call"

// errUnsafeStart marks a refusal at the first event. No progress is lost by putting the replay back, and
// the user can then change any flag.
var errUnsafeStart = errors.New("the first event showed that the replay isn't safe")

var errChangedRequest = errors.New("was made with a different request; if your fix changes it on purpose, " +
	"add --accept-changed-requests to use the saved responses and get a list of the differences")

var errNotDelivered = errors.New("other middleware didn't pass the event on to the handler; " +
	"leave out middleware such as Deduplicator or InstantAck when you run the command")

// runEvents runs the events in the order in which the search found them.
func (c *command) runEvents(ctx context.Context, events *eventList) error {
	if len(events.inOrder) == 0 {
		return nil
	}

	g, err := c.newGuard(ctx)
	if err != nil {
		return err
	}

	bar := newProgress(c.out, "Replaying", len(events.inOrder))
	defer bar.end()

	done := 0
	for msg, err := range c.messages(ctx) {
		if err != nil {
			return err
		}

		id, err := c.handler.Events.ID(msg)
		e := events.byID[id.Stored]
		if err != nil || e == nil || e.hasRun || !c.hasContent(msg, e) {
			continue
		}
		if e != events.inOrder[done] {
			break
		}

		if err := c.runEvent(ctx, g, e, msg, bar); err != nil {
			if done == 0 && g.isUnsafe && !c.isContinuing {
				return fmt.Errorf("%w: %w", errUnsafeStart, err)
			}
			return fmt.Errorf("stopped at the event %q: %w", e.id, err)
		}

		e.hasRun = true
		done++
		bar.set(done)
		if done == len(events.inOrder) {
			return nil
		}
	}
	return fmt.Errorf("the event %q has moved or left the history since the search", events.inOrder[done].id)
}

// runEvent delivers an event until it has committed or failed.
func (c *command) runEvent(ctx context.Context, g *guard, e *listedEvent, msg *message.Message, bar *progress) error {
	for {
		d := &delivery{command: c, guard: g, event: e, err: errNotDelivered}

		attempt := msg.Copy()
		attempt.SetContext(rerun.WithEvent(msg.Context(), d)) //nolint:contextcheck // The message has its own context.
		if payload, ok := c.payloads[e.id]; ok {
			attempt.Payload = payload
		}

		c.handler.Deliver(attempt)
		select {
		case <-attempt.Acked():
		case <-attempt.Nacked():
		}

		c.hasDroppedMessages = c.hasDroppedMessages || d.hasMessages.Load()

		var overwrite *overwriteError
		switch {
		case errors.Is(d.refusal, errProbed):
		case errors.As(d.refusal, &overwrite):
			bar.end()
			c.printf("%v.\n", overwrite)
			if err := c.confirmDiscard(ctx, "Overwrite those columns, in every such row?"); err != nil {
				g.isUnsafe = true
				return err
			}
			g.accept(overwrite)
		case errors.Is(d.refusal, errChangedRequest) && !c.isConfirmed:
			bar.end()
			c.printf("The call %q was made with a different request than the fixed handler's.\n", d.call)
			if !c.ask(ctx, "Use the saved response of every such call, and list the differences at the end?") {
				return d.refusal
			}
			c.record.AcceptsRequests = true
		case d.refusal != nil:
			return d.refusal
		case d.err != nil && ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(d.err, errNotDelivered) && !e.hadClaim && wait.IsClosed(attempt.Acked()):
			// A filter must have dropped the event the first time too.
			c.filtered++
			return nil
		case d.err == nil && !d.isDuplicate:
			return nil
		default:
			if isFreed, err := c.freeClaim(ctx, e.id); !isFreed {
				return cmp.Or(d.err, err)
			}
		}
	}
}

// freeClaim deletes an event's claim if it's a stray one.
func (c *command) freeClaim(ctx context.Context, eventID string) (isFreed bool, err error) {
	err = c.db.transact(ctx, func(tx txn) error {
		return tx.scan(ctx, `with freed as (delete from {schema}idempotency_claim c where subscriber_id = $1 and event_id = $2 and `+isStray+`
			returning 1) select exists (select from freed)`, []any{c.subscriberID, eventID}, &isFreed)
	})
	return isFreed && err == nil, err
}

// delivery supervises one delivery of an event. It implements [rerun.Event].
type delivery struct {
	*command

	guard *guard
	event *listedEvent

	// refusal is set once the replay has stopped the delivery. The handler can't swallow it.
	refusal error

	// call is the ID of the call that errChangedRequest is about.
	call string

	// role is the database role that the event began with.
	role string

	hasMessages atomic.Bool
	isDuplicate bool
	err         error
}

// Handle implements [rerun.Event].
func (d *delivery) Handle(ctx context.Context, raw any, handle func() error) error {
	if d.refusal != nil {
		return rerun.ErrStopped
	}

	// The lock on the replay keeps the event from committing after a put-back.
	tx := d.db.join(raw)
	var isReady bool
	var lastCopy int64
	err := tx.scan(ctx, `with claim as (update {schema}idempotency_claim set topic = $4, fingerprint = coalesce(nullif($5::bytea, ''), fingerprint)
			where subscriber_id = (select $2::text) and event_id = $3 and topic = '`+pause.ReplayTopic+`' returning 1)
		select exists (select from claim) and exists (select from {schema}idempotency_replay where id = $1 and state = 'undone' for key share),
			coalesce((select id from {schema}idempotency_replay_copy where replay_id = $1 order by id desc limit 1), 0),
			current_setting('role')
		from `+startCopy, []any{d.record.ID, d.subscriberID, d.event.id, d.handler.Topic, d.event.fingerprint}, &isReady, &lastCopy, &d.role)
	if err != nil {
		return err
	}
	if !isReady {
		return d.refuse(errors.New("other middleware has changed the event's ID, or the replay has been put back"))
	}

	if err := handle(); err != nil {
		return err
	}

	if d.hasMessages.Load() && !d.event.hadClaim && d.record.MayHaveNewEvents {
		d.guard.isUnsafe = true
		return d.refuse(errors.New("the event has no claim and publishes a message, which may never have been sent; " +
			"rebuild with a handler that publishes nothing"))
	}
	return d.check(ctx, tx, lastCopy, handle)
}

func (d *delivery) refuse(err error) error {
	if d.refusal == nil {
		d.refusal = err
	}
	return rerun.ErrStopped
}

// Respond implements [rerun.Event].
func (d *delivery) Respond(
	ctx context.Context, name, key string, request []byte, isSame func(a, b []byte) bool,
) ([]byte, error) {
	if d.refusal != nil {
		return nil, rerun.ErrStopped
	}

	var saved, response []byte
	err := d.db.Tables.WithConn(ctx, nil, func(conn *sql.Conn) error {
		// The ledger's LookupCall would also search for an example response.
		query := d.db.fill(`select request, answer from {schema}idempotency_call where name = $1 and key = $2`)
		if err := conn.QueryRowContext(ctx, query, name, key).Scan(&saved, &response); !errors.Is(err, sql.ErrNoRows) {
			return err
		}
		return nil
	})

	id := name + "/" + key
	switch {
	case err != nil:
		return nil, err
	case response == nil && d.record.AllowsNewCalls:
		return nil, nil
	case saved == nil:
		return nil, d.refuse(fmt.Errorf("the call %q has no record, so the replay would make it; if its operation key has changed, "+
			"fix the handler; if the bad release never made the call, add --allow-new-calls", id))
	case response == nil:
		return nil, d.refuse(fmt.Errorf("the call %q has no response; settle it first (see docs/guides/operate.md#settle-uncertain-calls)", id))
	case isSame(saved, request):
		return response, nil
	case !d.record.AcceptsRequests:
		d.call = id
		return nil, d.refuse(fmt.Errorf("the call %q %w", id, errChangedRequest))
	}

	return response, d.db.transact(ctx, func(tx txn) error {
		return tx.exec(ctx, `insert into {schema}idempotency_replay_copy (replay_id, source, part, old_row, new_row) values ($1, $2, $3, $4, $5)`,
			d.record.ID, callSource, id, string(saved), string(request))
	})
}

// MayFail implements [rerun.Event]. Only a rebuild includes events that failed the first time.
func (d *delivery) MayFail() bool {
	return d.record.IsRebuild
}

// DropMessages implements [rerun.Event].
func (d *delivery) DropMessages() {
	d.hasMessages.Store(true)
}

// End implements [rerun.Event].
func (d *delivery) End(eventID string, outcome event.Outcome, err error) {
	switch {
	case err != nil:
		d.err = fmt.Errorf("%w; fix the handler, or leave out the event with \"%s\"", err, cmdline.Format("skip", d.subscriberID, d.event.id))
	case eventID != d.event.id:
	case outcome == event.Failed:
		d.finalFailures++
		d.err = nil
	case outcome == event.Processed || outcome == event.Duplicate:
		d.isDuplicate, d.err = outcome == event.Duplicate, nil
	default:
		d.err = errors.New("the event was nacked")
	}
}
