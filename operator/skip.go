package operator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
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
type skip struct {
	// Caution is empty unless the person may have made a mistake.
	Caution string
	// position is known if the event is parked.
	position string
	maxWait  time.Duration
}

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
	// This is only a caution, because even the first event of a new handler can crash it.
	subscribers, err := s.Stats(ctx)
	if err == nil && !slices.ContainsFunc(subscribers, func(sub idempotency.SubscriberStats) bool { return sub.SubscriberID == c.Of }) {
		c.Skip.Caution = "This subscriber ID has processed no event so far. Check its spelling, including the prefix."
	}
	return onParking(s, func(table *parking.Table) error {
		events, err := table.List(ctx, parking.Query{SubscriberID: c.Of, EventID: c.ID, Limit: 1})
		if len(events) == 0 {
			return err
		}
		c.Skip.Caution = "This event is parked. A skip deletes its message, as a discard does."
		content, err := table.Content(ctx, events[0].ID, 0)
		if content != nil {
			c.Skip.position = content.Position
		}
		return err
	})
}

// applySkip claims the event as a consumer does, so either the skip or the handler wins. The claim has no fingerprint, so each copy
// of the event is a duplicate.
func applySkip(ctx context.Context, s Store, c *change) (bool, error) {
	store, ok := stores.Find[idempotency.Store](s)
	if !ok {
		return false, fmt.Errorf("%w: this store cannot claim events; give its wrapper the method Unwrap", errRefused)
	}
	claim := idempotency.Claim{Key: idempotency.Key{SubscriberID: c.Of, EventID: c.ID}, Topic: parked.DiscardedPrefix}
	for {
		tx, claimed, err := store.Claim(ctx, claim)
		switch {
		case tx != nil:
			return true, commit(ctx, tx)
		case parking.IsDiscarded(claimed):
			return false, fmt.Errorf("%w: somebody else has skipped or discarded the event meanwhile", errRefused)
		case claimed != nil:
			return false, fmt.Errorf("%w: the handler committed first, so the event is processed and has had its effect", errRefused)
		// The server or the pool may have a shorter limit for the wait.
		case ctx.Err() == nil && !isWait(err):
			return false, err
		case !wait.Sleep(ctx, 10*time.Millisecond):
			return false, fmt.Errorf("%w: a handler still holds the event; start the skip again, and restart that handler's instance while it waits", errRefused)
		}
	}
}

// commit goes on if the person leaves, because an unknown outcome would get no record.
func commit(ctx context.Context, tx idempotency.Tx) error {
	ctx, cancel := wait.Detached(ctx)
	defer cancel()
	return tx.Commit(ctx, nil)
}

// isWait reports whether the server has ended a statement that waited for a lock.
func isWait(err error) bool {
	number, _ := drivers.MySQLCode(err)
	return number == sqlstate.LockWaitTimeout || drivers.IsDeadlock(err) || sqlstate.Fault(err) == idempotency.FaultUnclear ||
		slices.Contains([]string{sqlstate.LockNotAvailable, sqlstate.SerializationFailure}, sqlstate.Of(err))
}

// askForRestart prints a line if the skip has to wait. The caller must call stop before it prints something else.
func (c *command) askForRestart() (stop func()) {
	printed := make(chan struct{})
	timer := time.AfterFunc(skipPatience, func() {
		defer close(printed)
		fmt.Fprintf(c.out, "A handler seems to hold the event. Restart its instance now. The skip waits for up to %s.\n", plural(int(skipWaitOfCommand.Minutes()), "minute"))
	})
	return func() {
		if !timer.Stop() {
			<-printed
		}
	}
}
