package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// noFinalFailuresText mentions permissions because a forbidden audit log reads as empty.
const noFinalFailuresText = "The audit log has no final failures for this handler in this period. " +
	"If you expected some, check the time, and that this database user can read the idempotency_change table."

// runListFinalFailures lists each event that has failed for good since a time, and what has become
// of it. The counts come last, where a long list doesn't push them off the screen.
func (c *cli) runListFinalFailures(ctx context.Context, subscriberID string, since time.Time) error {
	failures, readErr := readFailedEvents(ctx, c.store, subscriberID, since)

	if c.flags.json {
		printErr := c.printJSON(emptyIfNil(failures))
		return errors.Join(printErr, readErr)
	}

	events := newTextTable("TIME", "EVENT", "STATE", "ERROR")
	for _, failed := range failures {
		events.addRow(
			display.ExactTime(failed.ChangedAt),
			display.Line(failed.EventID),
			cmp.Or(string(failed.State), emptyCell),
			display.Summary(failed.Position),
		)
	}
	printErr := c.printTables(events)

	// Counts of an incomplete list could pass for a finished recovery.
	if printErr != nil || readErr != nil {
		return errors.Join(printErr, readErr)
	}

	if len(failures) == 0 {
		fmt.Fprintln(c.out, noFinalFailuresText)
		return nil
	}

	if err := c.printFinalErrors(failures); err != nil {
		return err
	}
	fmt.Fprintln(c.out)
	fmt.Fprintf(c.out, "%s: %s still failed, %s forgotten and waiting for a redelivery, %s processed, %s discarded.\n",
		display.Plural(len(failures), "event"),
		countInState(failures, finalStateFailed),
		countInState(failures, finalStateForgotten),
		countInState(failures, finalStateProcessed),
		countInState(failures, finalStateDiscarded))
	return nil
}

// readFailedEvents returns the latest failure of each event that has failed for good since a time,
// with its state. It returns an error for a subscriber ID that the database doesn't know.
func readFailedEvents(ctx context.Context, store reader, subscriberID string, since time.Time) ([]finalFailure, error) {
	return queryWithTimeout(ctx, exportTimeout, func(ctx context.Context) ([]finalFailure, error) {
		failures, readErr := readFinalFailures(ctx, store, subscriberID, since, noRowLimit)
		if len(failures) == 0 && readErr == nil {
			return nil, checkSubscriberExists(ctx, store, subscriberID)
		}

		failures = latestPerEvent(failures)
		loadErr := loadFinalStates(ctx, store, failures)
		return failures, cmp.Or(readErr, loadErr)
	})
}

func inState(failures []finalFailure, state finalState) []finalFailure {
	return filter(failures, func(failed finalFailure) bool { return failed.State == state })
}

func countInState(failures []finalFailure, state finalState) string {
	return display.Count(int64(len(inState(failures, state))))
}

// printFinalErrors counts the events with the same state and similar errors, so that the user can
// tell a bad release's failures from the ordinary ones.
func (p printer) printFinalErrors(failures []finalFailure) error {
	type groupKey struct {
		state   finalState
		groupID string
	}

	var keys []groupKey
	groups := make(map[groupKey][]finalFailure)
	for _, failed := range failures {
		key := groupKey{state: failed.State, groupID: parked.GroupOf(failed.Position)}
		if len(groups[key]) == 0 {
			keys = append(keys, key)
		}
		groups[key] = append(groups[key], failed)
	}
	slices.SortStableFunc(keys, func(a, b groupKey) int { return len(groups[b]) - len(groups[a]) })

	table := newTextTable("EVENTS", "STATE", "LATEST ERROR")
	others := len(failures)
	for _, key := range firstPage(keys) {
		group := groups[key]
		table.addRow(display.Count(int64(len(group))), string(key.state), display.Summary(group[0].Position))
		others -= len(group)
	}
	if others > 0 {
		table.addRow(display.Count(int64(others)), emptyCell, "(other errors)")
	}
	return p.printTables(table)
}
