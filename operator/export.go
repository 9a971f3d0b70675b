package operator

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// exportTimeout bounds each query of an export, which has no limit as a whole.
const exportTimeout = time.Minute

// export prints all events of a group with their whole messages, and holds only one message in memory. Without a group, it prints all
// parked events of the subscriber. After an error, it leaves the list open, so that no program takes it for complete.
func (c *command) export(ctx context.Context, subscriber, group string) error {
	separator, printed := "[", 0
	add := func(e entry) error {
		text, err := json.MarshalIndent(e, "  ", "  ")
		if err == nil {
			_, err = fmt.Fprintf(c.out, "%s\n  %s", separator, display.EscapeJSON(text))
		}
		separator, printed = ",", printed+1
		return err
	}
	err := c.exportFailed(ctx, subscriber, group, add)
	failed := printed
	if err == nil {
		err = c.exportParked(ctx, subscriber, group, add)
	}
	// MySQL denies a table that does not exist. So a service without parking gets that error too, and its groups have failed events.
	hasNoParking := errors.Is(err, errors.ErrUnsupported) && !isClosed(err) || errors.Is(err, parked.ErrDenied) && failed > 0
	switch {
	case err == nil, hasNoParking && printed == failed:
	case isClosed(err):
		return fmt.Errorf("the list is incomplete: %w", err)
	default:
		return fmt.Errorf("the list is incomplete; run the command again: %w", err)
	}
	if printed == 0 {
		_, err = fmt.Fprintln(c.out, "[]")
		return cmp.Or(err, within(ctx, exportTimeout, func(ctx context.Context) error { return checkSubscriber(ctx, c.store, subscriber) }))
	}
	_, err = fmt.Fprintln(c.out, "\n]")
	return err
}

// checkSubscriber fails unless the subscriber has claims or failed events, or has ever run with parking.
func checkSubscriber(ctx context.Context, s Store, id string) error {
	stats, ofClaims := s.Stats(ctx)
	failed, _, ofFailed := readFailed(ctx, s, "", maxItems)
	var names []parked.Name
	ofParking := onParking(s, func(*parking.Table) (err error) {
		names, err = innerTable(s).Names(ctx)
		return err
	})
	if statsOf(stats, id).Claims > 0 ||
		slices.ContainsFunc(failed, func(f failure) bool { return f.SubscriberID == id }) ||
		slices.ContainsFunc(names, func(n parked.Name) bool { return n.Name == id || cmp.Or(n.SubscriberID, n.Name) == id }) {
		return nil
	}
	return cmp.Or(ofClaims, ofFailed, ofParking, fmt.Errorf("the subscriber ID %q is unknown in this database; copy the whole ID from status", id))
}

func (c *command) exportFailed(ctx context.Context, subscriber, group string, add func(entry) error) error {
	return within(ctx, exportTimeout, func(ctx context.Context) error {
		failed, _, err := readFailed(ctx, c.store, "", math.MaxInt32)
		for _, e := range inGroup(failed, subscriber, group) {
			err = cmp.Or(err, add(entry{Kind: "failed", Failed: &e}))
		}
		return err
	})
}

func (c *command) exportParked(ctx context.Context, subscriber, group string, add func(entry) error) error {
	table, err := parking.TableOf(c.store)
	// An empty field of a query matches all events.
	if err != nil || subscriber == "" {
		return err
	}
	q := parking.Query{Group: group, Limit: maxParked}
	err = within(ctx, exportTimeout, func(ctx context.Context) (err error) {
		q.Name, err = nameOf(ctx, table, subscriber)
		return err
	})
	if err != nil {
		return err
	}
	for {
		var events []parkedEvent
		err := within(ctx, exportTimeout, func(ctx context.Context) (err error) {
			events, err = listParked(ctx, table, q)
			return err
		})
		if len(events) == 0 {
			return err
		}
		for _, e := range events {
			if err := c.exportEvent(ctx, table, e, add); err != nil {
				return err
			}
			q.After = e.ID
		}
	}
}

func (c *command) exportEvent(ctx context.Context, table *parking.Table, e parkedEvent, add func(entry) error) error {
	if !c.hidesPayloads {
		err := within(ctx, exportTimeout, func(ctx context.Context) error { return e.readContent(ctx, table, math.MaxInt) })
		// Without an error, the event has been processed or discarded meanwhile.
		if e.Content == nil {
			return err
		}
	}
	return add(entry{Kind: "parked", Parked: &e})
}
