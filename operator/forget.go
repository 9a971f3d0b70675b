package operator

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// This file has the command forget --since. The page lacks it, because the steps before and after it need a shell.

const (
	// forgetSince is the name of the action in the record of changes.
	forgetSince = "forget-since"

	forgetSinceConsequence = "Their claims are deleted, so the handler runs once more for each event that the broker delivers again. " +
		"What it wrote the first time stays, and no list of these events is left. Discarded and skipped events keep their claims, and calls keep their answers."

	// undoNewWrites ends each error after which the handler may have run. An event that is forgotten but not undone takes effect twice.
	undoNewWrites = "If you have already undone its writes, undo any newer ones before you repeat the command"
)

// period is all that a subscriber has processed since a time.
type period struct {
	store        Store
	databases    []stores.Database
	subscriberID string
	since        time.Time
}

func (c *command) forgetSince(ctx context.Context, subscriberID string) error {
	p, err := newPeriod(ctx, c.store, subscriberID, c.since)
	if err != nil {
		return err
	}
	paused, err := p.checkStopped(ctx)
	if err != nil {
		return err
	}
	c.cautionIfIgnored(paused)
	events, kept, err := p.count(ctx)
	if err != nil {
		return err
	}
	fmt.Fprintf(c.out, "%s has processed %s since %s.\n", display.Line(subscriberID), display.Plural(events+kept, "event"), display.ExactTime(p.since))
	if events+kept == 0 {
		fmt.Fprintln(c.out, "Caution: unless you have forgotten these events before, check the subscriber ID and the time.")
	}
	if err := c.listKept(ctx, p, kept); err != nil {
		return err
	}
	if !c.isSure {
		fmt.Fprintf(c.out, "Have you undone what it wrote? Then process %s again?\n%s\n", display.Plural(events, "event"), forgetSinceConsequence)
		// The claims must stay until the undo has found its rows by them.
		if !c.confirm(ctx) {
			return fmt.Errorf("%w; first undo what the handler wrote for each of these events. %s", errRefused, undoNewWrites)
		}
	}
	deleted, kept, err := p.forget(audit.WithAuthor(ctx, newAuthor(ctx, c.store, userName(), forgetSince)))
	log(ctx, c.store, userName(), forgetSince, subscriberID, c.since, nil, err)
	if err == nil || deleted > 0 {
		fmt.Fprintf(c.out, "Deleted: %s. An event without a claim runs again only if the broker delivers it again.\n", display.Plural(deleted, "claim"))
	}
	switch {
	case errors.Is(err, errRefused):
		return err
	case err != nil:
		return fmt.Errorf("%w; the handler must be paused until this command has succeeded. %s", err, undoNewWrites)
	// A script must stop here, because the person has also undone these events.
	case kept > 0:
		return fmt.Errorf("returned messages that are not yet published keep %s; if you have undone those events, forget each by its event ID before you resume the handler. "+
			"That deletes their messages, so leave out an event that the replay does not bring back", display.Plural(kept, "claim"))
	}
	return nil
}

// listKept names the events that will not run again.
func (c *command) listKept(ctx context.Context, p *period, kept int64) error {
	if kept == 0 {
		return nil
	}
	fmt.Fprintf(c.out, "Caution: %s will not run again, because their returned messages are not yet published:\n", display.Plural(kept, "event"))
	events, err := c.store.Unpublished(ctx, p.subscriberID, 0, maxItems)
	for _, e := range events {
		if !e.ClaimedAt.Before(p.since) {
			fmt.Fprintln(c.out, " ", display.Line(e.EventID))
		}
	}
	return err
}

func newPeriod(ctx context.Context, s Store, subscriberID, text string) (*period, error) {
	since, err := parseSince(text)
	if err != nil {
		return nil, err
	}
	databases, err := databasesOf(ctx, s, "")
	if err == nil && len(databases) == 0 {
		err = fmt.Errorf("%w: this store does not lead to the library's tables; if it wraps another, add the method Unwrap", errRefused)
	}
	return &period{s, databases, subscriberID, since}, err
}

// count returns the events that can be forgotten, and those whose unpublished messages keep their claims.
func (p *period) count(ctx context.Context) (events, kept int64, err error) {
	for _, db := range p.databases {
		processed, unpublished, err := db.Queries.CountSince(ctx, p.subscriberID, p.since)
		if err != nil {
			return 0, 0, err
		}
		events, kept = events+processed-unpublished, kept+unpublished
	}
	return events, kept, nil
}

// checkStopped refuses while any event could run before the older ones that the broker delivers again. An idle handler gets its next
// event at any time, so only a pause shows that it has stopped.
func (p *period) checkStopped(ctx context.Context) (*pausedHandler, error) {
	paused, err := findPause(ctx, p.store, p.subscriberID)
	switch {
	case err != nil:
		return nil, err
	case paused == nil:
		return nil, fmt.Errorf("%w: the handler is not paused, so new events could overtake the forgotten ones; "+
			"run pause %q first, even if the service is stopped. %s", errRefused, p.subscriberID, undoNewWrites)
	case !paused.hasStopped():
		return nil, fmt.Errorf("%w: the handler %s Wait until it stops. %s", errRefused, paused.State(), undoNewWrites)
	}
	return paused, onParking(p.store, func(table *parking.Table) error {
		events, err := table.List(ctx, parking.Query{SubscriberID: p.subscriberID, Limit: 1})
		switch {
		case len(events) > 0:
			return fmt.Errorf("%w: the handler has parked events, which would overtake the forgotten ones; "+
				"if you have undone its writes, put them back first. Then resume it, repair each event as the command parked advises, and begin again with the pause", errRefused)
		case errors.Is(err, parked.ErrClosed):
			return fmt.Errorf("%w: this database user cannot see parked events; use that of the service", errRefused)
		}
		return err
	})
}

// forget returns the number of deleted claims, and of those that unpublished messages keep.
func (p *period) forget(ctx context.Context) (deleted, kept int64, err error) {
	// The person may have taken long to answer, and their clock may be wrong.
	if _, err := awaitSilence(ctx, p.store, p.subscriberID); err != nil {
		return 0, 0, err
	}
	if _, err := p.checkStopped(ctx); err != nil {
		return 0, 0, err
	}
	// The record comes first, so that an interrupted repair has one.
	recordIn(ctx, p.databases[0], audit.Subject{SubscriberID: p.subscriberID, Position: "since " + p.since.UTC().Format(time.RFC3339Nano)})
	for _, db := range p.databases {
		n, err := db.Queries.ForgetSince(ctx, p.subscriberID, p.since)
		if deleted += n; err != nil {
			return deleted, 0, err
		}
	}
	left, kept, err := p.count(ctx)
	if left > 0 {
		err = errors.New("some claims were locked, or are new")
	}
	return deleted, kept, err
}
