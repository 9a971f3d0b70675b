package operator

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// keyEvents is a parked event with all that wait behind it.
type keyEvents struct {
	// numbers ascend, and begin with that of the event.
	numbers []int64
	// token has the form of a group's. Its moment is the last number, so an event that is parked later has a greater one.
	token string
}

func readKeyEvents(ctx context.Context, table *parking.Table, first *parkedEvent) (*keyEvents, error) {
	for numbers := []int64{first.ID}; ; {
		last := numbers[len(numbers)-1]
		behind, err := table.List(ctx, parking.Query{SameKeyAs: first.ID, After: last, Limit: maxParked})
		if len(behind) == 0 {
			return &keyEvents{numbers, fmt.Sprintf("key.%d.%s", last, first.digest())}, err
		}
		for _, e := range behind {
			numbers = append(numbers, e.ID)
		}
	}
}

func readKey(ctx context.Context, s Store, c *change) error {
	if err := readParkedEvent(ctx, s, c); err != nil || c.Parked == nil {
		return err
	}
	return onParking(s, func(table *parking.Table) (err error) {
		c.key, err = readKeyEvents(ctx, table, c.Parked)
		c.Question = "Discard this event and the " + display.Amount(int64(len(c.key.numbers)-1)) + " behind it?"
		return err
	})
}

func discardKey(ctx context.Context, s Store, c *change) (bool, error) {
	last := parseNumber(strings.Split(c.token, ".")[1])
	seen := slices.DeleteFunc(c.key.numbers, func(number int64) bool { return number > last })
	err := onParking(s, func(table *parking.Table) (err error) {
		c.events, err = table.Discard(ctx, seen...)
		return err
	})
	return c.events > 0, err
}

// printKeyTokens lets a script copy the events between its look and its discard.
func (c *command) printKeyTokens(ctx context.Context, events []parkedEvent) error {
	return onParking(c.store, func(table *parking.Table) error {
		for _, e := range events {
			if e.Behind == 0 {
				continue
			}
			key, err := readKeyEvents(ctx, table, &e)
			if err != nil {
				return err
			}
			fmt.Fprintf(c.out, "The command discard-key deletes number %d and the %s behind it.\n", e.ID, display.Amount(int64(len(key.numbers)-1)))
			c.field("token", key.token)
		}
		return nil
	})
}
