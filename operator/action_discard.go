package operator

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/core/cmdline"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

var discardParkedAction = action{
	Question: "Discard this event?",
	Consequence: "The event will be deleted and never processed, even in a replay. " +
		"Any events waiting behind it will continue. This can't be undone.",
	Button:        "Discard event",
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
	Consequence: "These events will be deleted and never processed, even in a replay. " +
		"Any events waiting behind them will continue, and events that fail from now on aren't affected.",
	Button:        "Discard events",
	IsDestructive: true,

	successText: "Discarded %s.",
	auditPhrase: "discarded the event as part of a group",
	argsHelp:    parkedGroupArgs,

	kind:    kindGroup,
	prepare: prepareDiscardGroup,
	apply:   applyDiscardGroup,
}

// discardKeyAction gets its question from [prepareDiscardKey], which knows the number of events.
var discardKeyAction = action{
	Consequence: "These events will be deleted and never processed, even in a replay. " +
		"Only the first one has been tried, so there may be nothing wrong with the others. " +
		"Events that are parked from now on aren't affected.",
	Button:        "Discard events",
	IsDestructive: true,

	successText: "Discarded %s.",
	auditPhrase: "discarded the event along with others that have the same ordering key",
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

func prepareDiscardGroup(ctx context.Context, store reader, c *change) error {
	if err := prepareParkedGroup(ctx, store, c); err != nil {
		return err
	}

	c.Consequence += cannotUndoText(c.ParkedGroup.copyCommand())
	return nil
}

func applyDiscardGroup(ctx context.Context, store Store, c *change) (bool, error) {
	return c.updateParked(store, func(table *parking.Table) (int64, error) {
		return table.DiscardGroup(ctx, c.execution.token)
	})
}

func prepareDiscardKey(ctx context.Context, store reader, c *change) error {
	if err := prepareParkedEvent(ctx, store, c); err != nil {
		return err
	}

	c.Consequence += cannotUndoText(cmdline.Format("export", c.Parked.Name))

	return withParking(store, func(table parkingTable) error {
		// withParking ignores the error if the role loses access to the table. The change then goes
		// ahead with the events read so far, so the queue is stored even after an error.
		queue, err := readKeyQueue(ctx, table, c.Parked)
		c.keyQueue = queue
		c.Question = "Discard this event and the " + display.Count(queue.countBehind()) + " waiting behind it?"
		return err
	})
}

func applyDiscardKey(ctx context.Context, store Store, c *change) (bool, error) {
	seen := c.keyQueue.coveredBy(c.execution.token)

	changed, err := c.updateParked(store, func(table *parking.Table) (int64, error) {
		return table.Discard(ctx, seen...)
	})

	// Losing access to the parking table isn't reported as an error. If nothing was discarded by
	// then, changed is false, and the user is told that the target has changed.
	return changed, ignoreUnsupported(err)
}

func cannotUndoText(copyCommand string) string {
	return ` This can't be undone, so to keep a copy, run "` + copyCommand + `" first.`
}
