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
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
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
	// number is 0 unless the event is parked.
	number  int64
	maxWait time.Duration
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
	// These are only cautions, because the only handler of an event can crash, even at its first one.
	if others, err := s.Find(ctx, c.ID); err == nil && len(others) == 0 {
		c.Skip.Caution = "No other handler has processed this event ID. Check that it is the whole ID from the log."
	}
	subscribers, err := s.Stats(ctx)
	if err == nil && !slices.ContainsFunc(subscribers, func(sub idempotency.SubscriberStats) bool { return sub.SubscriberID == c.Of }) {
		c.Skip.Caution = "This subscriber ID has processed no event so far. Check its spelling, including the prefix."
	}
	return onParking(s, func(table *parking.Table) error {
		events, err := table.List(ctx, parking.Query{SubscriberID: c.Of, EventID: c.ID, Limit: 1})
		if len(events) > 0 {
			c.Skip.number, c.Skip.Caution = events[0].ID, "This event is parked. A skip deletes its message, as a discard does."
		}
		return err
	})
}

func applySkip(ctx context.Context, s Store, c *change) (bool, error) {
	if err := claimSkipped(ctx, s, idempotency.Key{SubscriberID: c.Of, EventID: c.ID}); err != nil {
		return false, err
	}
	// The discard records the skip with the event's position. If it fails, the next retry is a duplicate and deletes the message.
	if c.Skip.number != 0 {
		if n, _ := innerTable(s).Discard(ctx, parked.Selection{IDs: []int64{c.Skip.number}}); n > 0 {
			return true, nil
		}
	}
	record(ctx, s, c.ID, audit.Subject{SubscriberID: c.Of, EventID: c.ID})
	return true, nil
}

// claimSkipped claims the event as a consumer does, so either the skip or the handler wins. The claim has no fingerprint, so each copy
// of the event is a duplicate.
func claimSkipped(ctx context.Context, s Store, key idempotency.Key) error {
	store, ok := stores.Find[idempotency.Store](s)
	if !ok {
		return fmt.Errorf("%w: this store cannot claim events; give its wrapper the method Unwrap", errRefused)
	}
	claim := idempotency.Claim{Key: key, Topic: parked.DiscardedPrefix}
	for {
		tx, claimed, err := store.Claim(ctx, claim)
		switch {
		case tx != nil:
			return commit(ctx, tx)
		case parking.IsDiscarded(claimed):
			return fmt.Errorf("%w: somebody else has skipped or discarded the event meanwhile", errRefused)
		case claimed != nil:
			return fmt.Errorf("%w: the handler committed first, so the event is processed and has had its effect", errRefused)
		// The server or the pool may have a shorter limit for the wait.
		case ctx.Err() == nil && !isWait(err):
			return err
		case !wait.Sleep(ctx, 10*time.Millisecond):
			return fmt.Errorf("%w: a handler still holds the event; stop its instance, skip the event, and then start the instance", errRefused)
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
			plural(int(skipWaitOfCommand.Minutes()), "minute"))
	})
	return func() {
		if !timer.Stop() {
			<-printed
		}
	}
}
