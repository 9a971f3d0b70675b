package operator

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/parking"
)

// exportTimeout bounds each query of an export, which has no limit as a whole.
const exportTimeout = time.Minute

// export prints all events of a group with their whole messages, and holds only one message in memory. Without a group, it prints all
// parked events of the subscriber. After an error, it leaves the list open, so that no program takes it for complete.
func (c *command) export(ctx context.Context, subscriber, group string) error {
	separator := "["
	add := func(e entry) error {
		text, err := json.MarshalIndent(e, "  ", "  ")
		if err == nil {
			_, err = fmt.Fprintf(c.out, "%s\n  %s", separator, escapeJSON(text))
		}
		separator = ","
		return err
	}
	err := c.exportFailed(ctx, subscriber, group, add)
	if err == nil {
		err = c.exportParked(ctx, subscriber, group, add)
	}
	switch {
	// A user of MySQL also gets this error in a service without parking, whose groups have only failed events.
	case errors.Is(err, parked.ErrDenied) && separator != "[":
	case isClosed(err):
		return fmt.Errorf("the list is incomplete: %w", err)
	case err != nil && !errors.Is(err, errors.ErrUnsupported):
		return fmt.Errorf("the list is incomplete; run the command again: %w", err)
	case separator == "[":
		_, err = fmt.Fprintln(c.out, "[]")
		return cmp.Or(err, within(ctx, exportTimeout, func(ctx context.Context) error { return checkSubscriber(ctx, c.store, subscriber) }))
	}
	_, err = fmt.Fprintln(c.out, "\n]")
	return err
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
