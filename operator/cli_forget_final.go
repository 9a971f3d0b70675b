package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const forgetFinalConsequence = "Their claims will be deleted, so the handler will run again for each event " +
	"that the broker redelivers, after any newer events. The library hasn't kept their payloads. " + undoCallbackAdvice

// runForgetFinalFailures deletes the claims that a handler's final failures have left since the
// --since time.
func (c *cli) runForgetFinalFailures(ctx context.Context, subscriberID string) error {
	since, err := parseSince(c.flags.since)
	if err != nil {
		return err
	}
	claims, err := prepareForgetFailed(ctx, c.writer, subscriberID, since)
	if err != nil {
		return err
	}
	if len(claims.Failures) == 0 {
		fmt.Fprintln(c.out, noFinalFailuresText)
		return nil
	}

	failures := inState(claims.Failures, finalStateFailed)
	fmt.Fprintf(c.out, "%s has %s that failed permanently since %s and can be forgotten.\n",
		display.Line(subscriberID), display.Plural(len(failures), "event"), display.ExactTime(since))
	if waiting := inState(claims.Failures, finalStateForgotten); len(waiting) > 0 {
		fmt.Fprintf(c.out, "Already forgotten and waiting for a redelivery: %s.\n",
			display.Plural(len(waiting), "event"))
	}
	if len(failures) == 0 {
		return nil
	}

	if err := c.confirmForgetFinalFailures(ctx, failures); err != nil {
		return err
	}
	return c.executeForgetFinalFailures(ctx, claims, len(failures))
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

func (c *cli) executeForgetFinalFailures(ctx context.Context, claims *failedClaims, shown int) error {
	deleted, err := claims.execute(ctx, osUserName(), c.flags.since)
	if err == nil || deleted > 0 {
		fmt.Fprintf(c.out, deletedClaimsFormat, display.Plural(deleted, "claim"))
	}
	if err != nil {
		return fmt.Errorf("%w; run this command again to forget the remaining events", err)
	}

	if deleted < shown {
		fmt.Fprintf(c.out, "Someone else has forgotten %s in the meantime.\n", display.Plural(shown-deleted, "event"))
	}
	return nil
}
