package operator

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

var dismissAction = action{
	Question: "Take this event off the list?",
	Consequence: "Only its error is deleted. " +
		"If the event has to be processed, replay it first, and it leaves the list by itself.",
	Button: "Take it off the list",

	successText: "The event was taken off the list.",
	auditPhrase: "took the event off the list",
	argsHelp: "a subscriber ID and the event ID or group of a failed event; " +
		"a parked event leaves the list when its retry succeeds",
	groupAction: dismissGroupName,

	kind:    kindEvent,
	prepare: prepareDismiss,
	apply:   audited(applyDismiss),
}

var dismissGroupAction = action{
	Question:    "Take these events off the list?",
	Consequence: "Only their errors are deleted. Events that fail from now on stay on the list.",
	Button:      "Take them off the list",

	successText: "Taken off the list: %s.",
	auditPhrase: "took the event off the list with its group",
	argsHelp:    "a subscriber ID and a group of failed events",

	kind:    kindGroup,
	prepare: prepareDismissGroup,
	apply:   applyDismissGroup,
}

func prepareDismiss(ctx context.Context, store Store, c *change) error {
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
		c.Consequence = "This note is the page's only trace of the dropped events."
	}
	return nil
}

func applyDismiss(ctx context.Context, store Store, c *change) (bool, error) {
	// The store has a failure log, or prepareDismiss would have found nothing.
	return failureLogOf(store).ForgetFailure(ctx, c.Failure.Key)
}

func prepareDismissGroup(ctx context.Context, store Store, c *change) error {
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
	for _, f := range c.FailedGroup.coveredBy(c.execution.token) {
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
