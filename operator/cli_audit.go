package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const changesName = "changes"

// runChanges prints a handler's audit log. Without --since, it prints every record, because
// recovering from a mistaken bulk discard takes the ID of each event.
func (c *cli) runChanges(ctx context.Context, subscriberID string) error {
	since, err := c.flags.optionalSince()
	if err != nil {
		return err
	}
	if c.flags.finalFailures {
		return c.runListFinalFailures(ctx, subscriberID, since)
	}

	records, readErr := queryWithTimeout(ctx, exportTimeout, func(ctx context.Context) ([]audit.Change, error) {
		records, err := listChanges(ctx, c.store, subscriberID, noRowLimit)

		// Outbox messages and calls have their records under the empty ID.
		if err != nil || len(records) > 0 || subscriberID == "" {
			return records, err
		}
		return nil, checkSubscriberExists(ctx, c.store, subscriberID)
	})
	isEmpty := len(records) == 0 && readErr == nil
	records = filter(records, func(record audit.Change) bool { return !record.ChangedAt.Before(since) })

	if c.flags.json {
		printErr := c.printJSON(emptyIfNil(records))
		return errors.Join(printErr, readErr)
	}

	if isEmpty {
		fmt.Fprintln(c.out, noChangesText)
	} else if len(records) == 0 && readErr == nil {
		fmt.Fprintf(c.out, "No changes have been recorded since %s.\n", display.ExactTime(since))
	}
	printErr := c.printTables(changesTable(records))
	return errors.Join(printErr, readErr)
}

func changesTable(records []audit.Change) *textTable {
	table := newTextTable("TIME", "USER", "ACTION", "EVENT", "POSITION")
	for _, record := range records {
		table.addRow(
			display.ExactTime(record.ChangedAt),
			display.Line(record.User),
			display.Line(record.Action),
			cmp.Or(display.Line(record.EventID), emptyCell),
			cmp.Or(display.Line(record.Position), emptyCell),
		)
	}
	return table
}
