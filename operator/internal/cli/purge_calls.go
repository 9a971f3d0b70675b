package cli

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/tables/ledger"
	"github.com/watermill-idempotency/idempotency/operator/internal/change"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// PurgeCalls deletes the old records of one call name.
func (c *cli) PurgeCalls(ctx context.Context) error {
	calls, err := change.PreparePurgeCalls(ctx, c.writer, c.line.Arg(0), c.line.OlderThan)
	if err != nil {
		return err
	}

	// Counting reads as much as deleting does, so it's only done for the prompt.
	if !c.line.Yes {
		count, err := calls.Count(ctx)
		if err != nil {
			return err
		}

		c.printPurge("Would delete", calls, count)
		if count.Deleted == 0 {
			return nil
		}

		fmt.Fprintln(c.out, "If an event with one of their operation keys arrives later, its call will be made again. "+
			"This can't be undone.")
		if !c.askForYes(ctx) {
			return errNotConfirmed
		}
	}

	count, err := calls.Execute(ctx, cmdline.UserName())
	if err == nil {
		c.printPurge("Deleted", calls, count)
	} else if count.Deleted > 0 {
		return fmt.Errorf("stopped after deleting %s; run this command again to delete the rest: %w",
			display.Plural(count.Deleted, "call record"), err)
	}
	return err
}

func (c *cli) printPurge(verb string, calls *change.OldCalls, count ledger.PurgeCount) {
	name := display.Line(c.line.Arg(0))
	if count == (ledger.PurgeCount{}) {
		fmt.Fprintf(c.out, "Caution: no calls are named %s. Unless an earlier purge has deleted them all, "+
			"check that this is the Name of your idempotency.Call.\n", name)
		return
	}

	fmt.Fprintf(c.out, "%s %s of %s from before %s, leaving %s.\n", verb,
		display.Plural(count.Deleted, "record"), name, display.ExactTime(calls.Cutoff), display.Count(count.Kept))
	if calls.HeldBy != "" {
		fmt.Fprintf(c.out, "Unfinished events may need their calls, so the age is counted back from when %s.\n", calls.HeldBy)
	}
}
