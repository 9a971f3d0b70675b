package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// A skip waits for the claim of a hanging event, which a restart releases. Proxies often end a request after a minute.
const (
	skipWaitOfPage    = 50 * time.Second
	skipWaitOfCommand = 5 * time.Minute
	// After skipPatience, the command asks for the restart.
	skipPatience = 2 * time.Second
)

// skip is an event that has no claim yet.
type skip struct{ maxWait time.Duration }

func readSkip(ctx context.Context, s Store, c *change) error {
	if err := errors.Join(event.CheckID(c.Of, limits.MaxSubscriberIDLength), event.CheckID(c.ID, limits.MaxEventIDLength)); err != nil {
		return fmt.Errorf("%w: an ID is not valid, because %w; copy both IDs from the log", errRefused, err)
	}
	claimed, err := s.Lookup(ctx, idempotency.Key{SubscriberID: c.Of, EventID: c.ID})
	if claimed != nil {
		return fmt.Errorf("%w: %s, so redeliveries are skipped already", errRefused, recordState(claimed, "the handler"))
	}
	if err != nil {
		return err
	}
	c.Skip = &skip{maxWait: skipWaitOfPage}
	// This is only a caution, because the only handler of an event can crash.
	if others, err := s.Find(ctx, c.ID); err == nil && len(others) == 0 {
		c.Caution = "No other handler has processed this event ID. Check that it is the whole ID from the log."
	}

	c.mayBeMistyped = hasStrayWhitespace(c.ID)
	checkSpelling(ctx, s, c)

	events, err := parkedWith(ctx, s, c)
	switch {
	case isClosed(err):
		c.Caution += " This database user cannot see parked events. A skip also drops all that have this event ID."
	case len(events) > 1:
		return fmt.Errorf("%w: %d parked messages have this event ID, and a skip would drop them all; use discard-parked with one of these:%s",
			errRefused, len(events), choices(events))
	case len(events) == 1:
		// The parked event proves that both IDs are real.
		c.mayBeMistyped = false
		c.Parked, c.Caution = &events[0], "This event is parked. A skip deletes its message, as a discard does."
		return onParking(s, func(table *parking.Table) error { return c.Parked.readDetails(ctx, table, 0) })
	case !errors.Is(err, errors.ErrUnsupported):
		return err
	}
	return nil
}

// parkedWith returns the parked messages that the claim of a skip would turn into duplicates.
func parkedWith(ctx context.Context, s Store, c *change) ([]parkedEvent, error) {
	table, err := parking.TableOf(s)
	if err != nil {
		return nil, err
	}
	return listParked(ctx, table, parking.Query{SubscriberID: c.Of, EventID: c.ID, Limit: maxParked})
}

// applySkip discards an event that is parked. That claim has the fingerprint of the message, so another one with its ID is not lost.
func applySkip(ctx context.Context, s Store, c *change) (bool, error) {
	apply := recorded(claimSkipped)
	if c.Parked != nil {
		apply = applyToParked((*parking.Table).Discard)
	}
	for {
		changed, err := apply(ctx, s, c)
		switch {
		case changed:
			return true, err
		case err == nil:
			return false, whyNotSkipped(ctx, s, c)
		// The server or the pool may have a shorter limit for the wait.
		case ctx.Err() == nil && !isWait(err):
			return false, err
		case !wait.Sleep(ctx, 10*time.Millisecond):
			return false, fmt.Errorf("%w: a handler still holds the event; stop its instance, skip the event, and then start the instance", errRefused)
		}
	}
}

// whyNotSkipped says what has happened while the skip waited.
func whyNotSkipped(ctx context.Context, s Store, c *change) error {
	claimed, err := s.Lookup(ctx, idempotency.Key{SubscriberID: c.Of, EventID: c.ID})
	switch {
	case parking.IsDiscarded(claimed):
		return fmt.Errorf("%w: somebody else has skipped or discarded the event meanwhile", errRefused)
	case claimed != nil:
		return fmt.Errorf("%w: the handler committed first, so the event is processed and has had its effect", errRefused)
	}
	return cmp.Or(err, fmt.Errorf("%w: a message with this event ID was parked or removed meanwhile; look the event up, and decide again", errRefused))
}

// claimSkipped claims the event as a consumer does, so either the skip or the handler wins. Nobody has seen the message, so the claim
// has no fingerprint, and each message with the event ID is a duplicate.
func claimSkipped(ctx context.Context, s Store, c *change) (bool, error) {
	store, ok := stores.Find[idempotency.Store](s)
	if !ok {
		return false, errNoClaims
	}
	tx, _, err := store.Claim(ctx, idempotency.Claim{Key: idempotency.Key{SubscriberID: c.Of, EventID: c.ID}, Topic: parked.DiscardedPrefix})
	if tx == nil {
		return false, err
	}
	// The commit goes on if the person leaves, because an unknown outcome would get no record.
	ctx, cancel := wait.Detached(ctx)
	defer cancel()
	// A message may have been parked during the wait, and none can be from now on. If the pool has no second connection for this
	// look, the one before the wait must do.
	look, stop := context.WithTimeout(ctx, time.Second)
	defer stop()
	if events, _ := parkedWith(look, s, c); len(events) > 0 {
		return false, tx.Rollback(ctx)
	}
	return true, tx.Commit(ctx, nil)
}

// isWait reports whether the server has ended a statement that waited for a lock.
func isWait(err error) bool {
	return sqlstate.IsLockTimeout(err) || drivers.IsDeadlock(err) ||
		sqlstate.Of(err) == sqlstate.SerializationFailure || sqlstate.Fault(err) == idempotency.FaultUnclear
}

// askForRestart prints a line if the skip has to wait. The caller must call stop before it prints something else.
func (c *command) askForRestart() (stop func()) {
	printed := make(chan struct{})
	timer := time.AfterFunc(skipPatience, func() {
		defer close(printed)
		fmt.Fprintf(c.out, "A handler seems to hold the event. If it hangs, restart its instance now. The skip waits for up to %s.\n"+
			"If it goes on waiting after the restart, a new handler was faster. Then keep the instances stopped until the skip has ended.\n",
			display.Plural(int(skipWaitOfCommand.Minutes()), "minute"))
	})
	return func() {
		if !timer.Stop() {
			<-printed
		}
	}
}
