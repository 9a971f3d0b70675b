package operator

import (
	"context"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

var dismissAction = action{
	Question: "Dismiss this failed event?",
	Consequence: "This only removes the event from the list of failures. " +
		"If the event still needs to be processed, replay it instead, and it will leave the list once it succeeds.",
	Button: "Dismiss event",

	successText: "The failed event was dismissed.",
	auditPhrase: "dismissed the failed event",
	argsHelp: "a subscriber ID and a failed event's ID or group; " +
		"a parked event can't be dismissed, but it leaves the list when its retry succeeds",
	groupAction: dismissGroupName,

	kind:    kindEvent,
	prepare: prepareDismiss,
	apply:   audited(applyDismiss),
}

var dismissGroupAction = action{
	Question: "Dismiss these failed events?",
	Consequence: "This only removes the events from the list of failures. " +
		"Events that fail from now on will still be listed.",
	Button: "Dismiss events",

	successText: "Dismissed %s.",
	auditPhrase: "dismissed the failed event as part of a group",
	argsHelp:    "a subscriber ID and the ID of a group of failed events",

	kind:    kindGroup,
	prepare: prepareDismissGroup,
	apply:   applyDismissGroup,
}

func prepareDismiss(ctx context.Context, store reader, c *change) error {
	failed, err := listFailures(ctx, store, c.ID, maxItems)
	if err != nil {
		return err
	}

	for _, f := range failed {
		if f.SubscriberID == c.Owner && f.EventID == c.ID {
			c.Failure = &f
		}
	}
	if c.Failure == nil {
		return errNothingToChange
	}

	if c.Failure.IsOverflow() {
		c.Question = "Have you checked the dead-letter queue?"
		c.Consequence = "Once you dismiss this warning, nothing here will show that these events failed."
	}
	return nil
}

func applyDismiss(ctx context.Context, store Store, c *change) (bool, error) {
	// The store has a failure log, or prepareDismiss would have found nothing.
	return failureLogOf(store).ForgetFailure(ctx, c.Failure.Key)
}

func prepareDismissGroup(ctx context.Context, store reader, c *change) error {
	group, err := findFailureGroup(ctx, store, c.Owner, c.ID, maxItems)
	if err != nil {
		return err
	}
	if len(group) == 0 {
		return errNothingToChange
	}

	c.FailedGroup = group
	return nil
}

// applyDismissGroup dismisses the events that the user saw, with an audit record for each.
func applyDismissGroup(ctx context.Context, store Store, c *change) (bool, error) {
	for _, f := range failuresCoveredBy(c.execution.token, c.FailedGroup) {
		existed, err := failureLogOf(store).ForgetFailure(ctx, f.Key)
		if err != nil {
			return false, err
		}
		if !existed {
			continue
		}

		c.execution.events++
		saveAuditRecord(ctx, store, f.EventID, audit.Subject{SubscriberID: f.SubscriberID, EventID: f.EventID})
	}
	return c.execution.events > 0, nil
}

// failureLogOf returns nil unless the store, or a store that it wraps, has a failure log.
func failureLogOf(store Store) idempotency.FailureLog {
	failureLog, _ := stores.Find[idempotency.FailureLog](store)
	return failureLog
}
