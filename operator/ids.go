package operator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// This file lets the command take the IDs that its lists print.

// findChange is [newChange] for an ID that a person has typed. The page does not use it, because an old link must never lead to
// another event.
//
// Scripts pass numbers with --yes. A retry then takes the number even if it is another event's ID, because no data can be lost.
func findChange(ctx context.Context, s Store, name, of, id, answer string, isSure bool) (*change, error) {
	a := actions[name]
	tries := slices.Compact([][2]string{{name, id}, {name, display.Unescape(id)}})
	if a.forGroup != "" {
		tries = append(tries, [2]string{a.forGroup, id})
	}
	if name == "retry" && isSure {
		if c, err := newChange(ctx, s, name, of, id, answer); !errors.Is(err, errNothing) {
			return c, err
		}
	}
	for _, try := range tries {
		name, id := try[0], try[1]
		if kind := actions[name].kind; kind == kindParked || kind == kindKey {
			err := within(ctx, changeTimeout, func(ctx context.Context) error {
				return onParking(s, func(table *parking.Table) (err error) {
					id, err = numberOf(ctx, table, of, id)
					return err
				})
			})
			if err != nil {
				return nil, err
			}
		}
		if c, err := newChange(ctx, s, name, of, id, answer); !errors.Is(err, errNothing) {
			return c, err
		}
	}
	return nil, fmt.Errorf("%w: there is nothing to change; check your spelling with status. The command takes %s", errRefused, a.takes)
}

// numberOf returns the number of the subscriber's parked event that has id as its number or event ID, or "".
func numberOf(ctx context.Context, table *parking.Table, of, id string) (string, error) {
	if id == "" {
		return "", nil
	}
	events, err := listParked(ctx, table, parking.Query{EventID: id, Limit: maxParked})
	if err != nil {
		return "", err
	}
	e, err := findParked(ctx, table, parseNumber(id))
	if e != nil && e.EventID != id {
		events = slices.Insert(events, 0, *e)
	}
	events = slices.DeleteFunc(events, func(e parkedEvent) bool { return !e.isOf(of) })
	switch {
	case err != nil || len(events) == 0:
		return "", err
	case len(events) == 1:
		return strconv.FormatInt(events[0].ID, 10), nil
	}
	return "", fmt.Errorf("%w: %d parked events have this ID or number; enter one of these:%s", errRefused, len(events), choices(events))
}

// choices returns a line for each event.
func choices(events []parkedEvent) string {
	var list strings.Builder
	for _, e := range onPage(events, 1) {
		// The sign keeps the number from matching an event ID that consists of digits.
		fmt.Fprintf(&list, "\n  %+d  %s, %s: %s", e.ID, eventName(e.EventID), e.Label(), display.Summary(e.Error))
	}
	return list.String()
}

// parseNumber returns 0, which no event has, if the text is not a number.
func parseNumber(text string) int64 {
	n, _ := strconv.ParseInt(text, 10, 64)
	return n
}

// nameOf returns the name under which a subscriber parks its events. It may differ from the subscriber ID, and lists print both.
func nameOf(ctx context.Context, table *parking.Table, subscriber string) (string, error) {
	for _, q := range []parking.Query{{Name: subscriber, Limit: 1}, {SubscriberID: subscriber, Limit: 1}} {
		events, err := listParked(ctx, table, q)
		if err != nil {
			return "", err
		}
		// An empty subscriber matches all events.
		if len(events) > 0 && events[0].isOf(subscriber) {
			return events[0].Name, nil
		}
	}
	return subscriber, nil
}
