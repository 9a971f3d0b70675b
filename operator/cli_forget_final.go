package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// undoCallbackAdvice ends each question about forgetting a final failure.
const undoCallbackAdvice = "Undo the OnFinalFailure callback's writes first. " +
	"Messages that the callback published aren't withdrawn, and any that it delayed will still go out. " +
	"External calls keep their saved responses, so a payment that you've refunded needs a new operation key, " +
	"or the handler will treat it as paid."

const forgetFinalConsequence = "Their claims will be deleted, so the handler will run again for each event " +
	"that the broker redelivers, after any newer events. The library hasn't kept their payloads. " + undoCallbackAdvice

// runForgetFinalFailures deletes the claims that a handler's final failures have left since the
// --since time. Unlike [cli.runForgetSince], it needs no pause: it deletes only the claims that it
// has shown, and their events have already been overtaken.
func (c *cli) runForgetFinalFailures(ctx context.Context, subscriberID string) error {
	since, err := parseSince(c.flags.since)
	if err != nil {
		return err
	}
	if _, hasTables := stores.Find[stores.Source](c.store); !hasTables {
		return errNoTables
	}

	all, err := readFailedEvents(ctx, c.store, subscriberID, since)
	if err != nil {
		return err
	}
	if len(all) == 0 {
		fmt.Fprintln(c.out, noFinalFailuresText)
		return nil
	}

	failures := inState(all, finalStateFailed)
	fmt.Fprintf(c.out, "%s has %s that failed permanently since %s and can be forgotten.\n",
		display.Line(subscriberID), display.Plural(len(failures), "event"), display.ExactTime(since))
	if waiting := inState(all, finalStateForgotten); len(waiting) > 0 {
		fmt.Fprintf(c.out, "Already forgotten and waiting for a redelivery: %s.\n",
			display.Plural(len(waiting), "event"))
	}
	if len(failures) == 0 {
		return nil
	}

	if err := c.confirmForgetFinalFailures(ctx, failures); err != nil {
		return err
	}
	return c.executeForgetFinalFailures(ctx, subscriberID, failures)
}

func (c *cli) confirmForgetFinalFailures(ctx context.Context, failures []finalFailure) error {
	if err := c.printFinalErrors(failures); err != nil {
		return err
	}
	fmt.Fprintln(c.out)

	if c.flags.yes {
		return nil
	}

	fmt.Fprintf(c.out, "Process %s again?\n%s\n", display.Plural(len(failures), "event"), forgetFinalConsequence)
	if !c.askForYes(ctx) {
		return errNotConfirmed
	}
	return nil
}

func (c *cli) executeForgetFinalFailures(ctx context.Context, subscriberID string, failures []finalFailure) error {
	userName := osUserName()

	// Each event gets the audit record that forgetting it alone would leave.
	deleted, err := forgetFinalFailures(withAuthor(ctx, c.store, userName, forgetName), c.store, failures)

	req := changeRequest{ActionName: forgetName, Owner: subscriberID}
	logChange(ctx, c.store, userName, req, err, "final_failures_since", c.flags.since, "events", deleted)

	if err == nil || deleted > 0 {
		fmt.Fprintf(c.out, deletedClaimsFormat, display.Plural(deleted, "claim"))
	}
	if err != nil {
		return fmt.Errorf("%w; run this command again to forget the remaining events", err)
	}

	if deleted < len(failures) {
		fmt.Fprintf(c.out, "Someone else has forgotten %s in the meantime.\n",
			display.Plural(len(failures)-deleted, "event"))
	}
	return nil
}

// forgetFinalFailures returns the number of claims that it has deleted, even on error.
func forgetFinalFailures(ctx context.Context, store Store, failures []finalFailure) (int, error) {
	databases, err := databasesOf(ctx, store, allShards)
	if err != nil {
		return 0, err
	}

	var total int
	for _, db := range databases {
		deleted, err := db.Queries.ForgetUnchanged(ctx, claimsIn(db, failures))
		total += deleted
		if err != nil {
			return total, err
		}
	}
	return total, nil
}

// claimsIn returns those of the failures' claims that db holds.
func claimsIn(db stores.Database, failures []finalFailure) []*idempotency.Record {
	var claims []*idempotency.Record
	for _, failed := range failures {
		if failed.claim.shard == db.Shard {
			claims = append(claims, failed.claim.Record)
		}
	}
	return claims
}
