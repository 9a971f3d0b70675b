package operator

import (
	"context"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/core/cmdline"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	forgetSinceConsequence = "Their claims will be deleted, so the handler will run again for each event " +
		"that the broker redelivers. " +
		"The handler's earlier writes won't be undone, and you won't be able to list these events afterward. " +
		"Discarded and skipped events keep their claims, and external calls keep their saved responses."

	deletedClaimsFormat = "Deleted: %s. The events will be processed again only if the broker redelivers them.\n"
)

// runForgetSince deletes a paused handler's claims from the --since time onward, so that those
// events can be replayed. The web UI has no equivalent, because undoing the handler's writes
// beforehand and rewinding the broker afterwards need a shell anyway.
func (c *cli) runForgetSince(ctx context.Context, subscriberID string) error {
	since, err := parseSince(c.flags.since)
	if err != nil {
		return err
	}
	claims, err := prepareForgetSince(ctx, c.writer, subscriberID, since)
	if err != nil {
		return err
	}

	paused, err := claims.checkSafeToForget(ctx)
	if err != nil {
		return err
	}
	if paused.wasEverIgnored() {
		c.printPauseCaution(paused)
	}

	if err := c.confirmForget(ctx, claims); err != nil {
		return err
	}
	return c.executeForget(ctx, claims)
}

// confirmForget shows what would be deleted, and asks for confirmation unless --yes is set.
func (c *cli) confirmForget(ctx context.Context, claims *claimRange) error {
	counts, err := claims.count(ctx)
	if err != nil {
		return err
	}

	total := counts.deletable + counts.kept
	fmt.Fprintf(c.out, "%s has processed %s since %s.\n",
		display.Line(claims.subscriberID), display.Plural(total, "event"), display.ExactTime(claims.since))
	if total == 0 {
		fmt.Fprintln(c.out,
			"Caution: there are no claims to delete. "+
				"Unless you've already deleted them, check the subscriber ID and the time."+
				suggestSubscriber(ctx, c.store, claims.subscriberID))
	}
	if counts.kept > 0 {
		if err := c.showKeptEvents(ctx, claims, counts.kept); err != nil {
			return err
		}
	}

	if c.flags.yes {
		return nil
	}

	// The undo has to come first, because the user needs the claims to find the affected rows.
	fmt.Fprintf(c.out, "Have you undone what it wrote? Then process %s again?\n%s\n",
		display.Plural(counts.deletable, "event"), forgetSinceConsequence)
	isConfirmed := c.askForYes(ctx)
	if !isConfirmed {
		return fmt.Errorf("%w; first undo what the handler wrote for each of these events. %s",
			errRefused, undoNewWritesHint)
	}
	return nil
}

// showKeptEvents lists the events that keep their claims, and so won't run again.
func (c *cli) showKeptEvents(ctx context.Context, claims *claimRange, kept int64) error {
	fmt.Fprintf(c.out, "Caution: %s won't be processed again, "+
		"because a claim can't be deleted until the messages that the handler returned have been published:\n",
		display.Plural(kept, "event"))

	const anyAge = 0
	events, err := c.store.Unpublished(ctx, claims.subscriberID, anyAge, maxItems)
	for _, event := range events {
		if !event.ClaimedAt.Before(claims.since) {
			fmt.Fprintln(c.out, " ", display.Line(event.EventID))
		}
	}
	return err
}

func (c *cli) executeForget(ctx context.Context, claims *claimRange) error {
	result, err := claims.execute(ctx, osUserName(), c.flags.since)

	// The deletion can fail partway through, and the claims deleted until then stay deleted.
	if err == nil || result.deleted > 0 {
		fmt.Fprintf(c.out, deletedClaimsFormat, display.Plural(result.deleted, "claim"))
	}

	if errors.Is(err, errRefused) {
		return err
	}
	if err != nil {
		return fmt.Errorf("%w; keep the handler paused until this command succeeds. %s", err, undoNewWritesHint)
	}

	// The user has undone these events' writes too, but a replay would skip them. A script must not
	// carry on.
	if result.kept > 0 {
		return fmt.Errorf("kept %s for events whose returned messages haven't been published yet. "+
			"If you've undone the handler's writes for those events, "+
			`run "%s" with each event ID before you resume the handler. `+
			"Forgetting an event also deletes its unpublished messages, "+
			"so only forget events that the broker will redeliver",
			display.Plural(result.kept, "claim"), cmdline.Format(forgetName, claims.subscriberID, "ID"))
	}
	return nil
}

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
