package operator

import (
	"context"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/parking"
)

var forgetAction = action{
	Question: "Process this event again?",
	Consequence: "The next delivery runs the handler once more. " +
		"The event then runs after those that have come since, so it may overwrite newer data. " +
		"To keep the order, use the command forget --since. " +
		"What the handler wrote the first time stays, so undo that first. " +
		"Messages that it has not published yet are deleted.",
	Button: "Process it again",

	successText: "The claim was deleted, so the next delivery runs the handler, " +
		"after the events that have come since. " +
		"Unless a replay brings the event, publish it again with the same event ID, " +
		"or move it from the dead-letter queue back to its topic.",
	auditPhrase: "chose to process the event again",
	argsHelp:    "a subscriber ID and the whole event ID of a processed event",

	kind:    kindEvent,
	prepare: prepareForget,
	apply:   audited(applyForget),
}

var discardUnpublishedAction = action{
	Question: "Discard the messages of this event?",
	Consequence: "The messages that the handler returned are deleted and never published. " +
		"The event stays processed.",
	Button:        "Discard the messages",
	IsDestructive: true,

	successText: "The messages were deleted.",
	auditPhrase: "discarded the unpublished messages",
	argsHelp: "a subscriber ID and an event whose returned messages are not yet published; " +
		"for a parked event, use discard-parked",

	kind:    kindEvent,
	prepare: prepareDiscardUnpublished,
	apply:   audited(applyDiscardUnpublished),
}

func prepareForget(ctx context.Context, store Store, c *change) error {
	if err := prepareClaim(ctx, store, c); err != nil {
		return err
	}

	if parking.IsDiscarded(c.Record) {
		c.Consequence = "The event was discarded or skipped, so the handler has written nothing for it. " +
			"A call that it has made is not repeated. " +
			"The next delivery runs the handler, after the events that have come since."
	}
	return nil
}

func applyForget(ctx context.Context, store Store, c *change) (bool, error) {
	return store.Forget(ctx, c.Record.Key)
}

func prepareDiscardUnpublished(ctx context.Context, store Store, c *change) error {
	if err := prepareClaim(ctx, store, c); err != nil {
		return err
	}
	if len(c.Record.Produced) == 0 {
		return errNothingToChange
	}
	return nil
}

func applyDiscardUnpublished(ctx context.Context, store Store, c *change) (bool, error) {
	if err := store.DeleteProduced(ctx, []idempotency.Key{c.Record.Key}); err != nil {
		return false, err
	}
	return true, nil
}

func prepareClaim(ctx context.Context, store Store, c *change) error {
	record, err := store.Lookup(ctx, c.claimKey())
	if err != nil {
		return err
	}
	if record == nil {
		return errNothingToChange
	}

	c.Record = record
	return nil
}
