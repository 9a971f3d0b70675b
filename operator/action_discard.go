package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

var discardParkedAction = action{
	Question: "Discard this event?",
	Consequence: "Its message is deleted and never processed, even in a replay. " +
		"The events behind it go on without it. You cannot undo this.",
	Button:        "Discard it",
	IsDestructive: true,

	successText: "The event was discarded.",
	auditPhrase: "discarded the event",
	argsHelp:    parkedOrGroupArgs,
	groupAction: discardGroupName,

	kind:    kindParked,
	prepare: prepareParkedEvent,
	apply:   applyDiscardParked,
}

var discardGroupAction = action{
	Question: "Discard these events?",
	Consequence: "The messages of all these events are deleted and never processed, even in a replay. " +
		"The events behind them go on, and events that fail from now on stay parked. You cannot undo this. " +
		"To keep a copy, first run the command group with --json.",
	Button:        "Discard them",
	IsDestructive: true,

	successText: "Discarded:",
	auditPhrase: "discarded the event with its group",
	argsHelp:    parkedGroupArgs,

	kind:    kindGroup,
	prepare: prepareParkedGroup,
	apply:   applyDiscardGroup,
}

// discardKeyAction gets its question from [prepareDiscardKey], which knows the number of events.
var discardKeyAction = action{
	Consequence: "The messages of all these events are deleted and never processed, even in a replay. " +
		"Those behind the first were never tried, and may be healthy. Events that are parked from now on stay. " +
		"You cannot undo this. To keep a copy, first run the command export.",
	Button:        "Discard them",
	IsDestructive: true,

	successText: "Discarded:",
	auditPhrase: "discarded the event with the others of its ordering key",
	argsHelp:    parkedEventArgs,

	kind:    kindKey,
	prepare: prepareDiscardKey,
	apply:   applyDiscardKey,
}

func applyDiscardParked(ctx context.Context, store Store, c *change) (bool, error) {
	return c.updateParked(store, func(table *parking.Table) (int64, error) {
		return table.Discard(ctx, c.Parked.ID)
	})
}

func applyDiscardGroup(ctx context.Context, store Store, c *change) (bool, error) {
	return c.updateParked(store, func(table *parking.Table) (int64, error) {
		return table.DiscardGroup(ctx, c.execution.token)
	})
}

func prepareDiscardKey(ctx context.Context, store Store, c *change) error {
	if err := prepareParkedEvent(ctx, store, c); err != nil {
		return err
	}

	return withParking(store, func(table *parking.Table) error {
		queue, err := readKeyQueue(ctx, table, c.Parked)
		c.keyQueue = queue
		c.Question = "Discard this event and the " + display.Count(queue.countBehind()) + " behind it?"
		return err
	})
}

func applyDiscardKey(ctx context.Context, store Store, c *change) (bool, error) {
	seen := c.keyQueue.coveredBy(c.execution.token)

	changed, err := c.updateParked(store, func(table *parking.Table) (int64, error) {
		return table.Discard(ctx, seen...)
	})

	// If the table became unavailable before anything was discarded, the change is reported as
	// stale.
	return changed, ignoreUnsupported(err)
}

// keyQueue is a parked event and all the events with the same ordering key that are waiting behind
// it.
type keyQueue struct {
	// numbers is in ascending order, starting with the event itself.
	numbers []int64

	// token has the format described at [isSameGroup]. Its cutoff is the last number, since any
	// event that is parked later gets a higher one.
	token string
}

// readKeyQueue pages through the events behind first. After an error, it returns those that it has
// read so far.
func readKeyQueue(ctx context.Context, table *parking.Table, first *parkedEvent) (*keyQueue, error) {
	numbers := []int64{first.ID}
	for {
		last := numbers[len(numbers)-1]

		behind, err := table.List(ctx, parking.Query{SameKeyAs: first.ID, After: last, Limit: maxParked})
		if len(behind) == 0 {
			token := fmt.Sprintf("key.%d.%s", last, first.digest())
			return &keyQueue{numbers: numbers, token: token}, err
		}

		for _, event := range behind {
			numbers = append(numbers, event.ID)
		}
	}
}

func (q *keyQueue) countBehind() int64 {
	return int64(len(q.numbers) - 1)
}

// coveredBy returns the numbers of the events that were already parked when token was issued.
func (q *keyQueue) coveredBy(token string) []int64 {
	cutoff := parseNumber(tokenCutoff(token))
	return filter(q.numbers, func(number int64) bool { return number <= cutoff })
}
