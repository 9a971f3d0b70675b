package replay

import (
	"context"
	"fmt"
	"strconv"
	"strings"
)

func (c *command) printPlan(events *eventList, p *preview) {
	c.printf("\nThe plan for %s:\n", c.subscriberID)
	step := func(format string, args ...any) { c.printf("  "+format+"\n", args...) }

	if c.record.UndoSQL != "" {
		step("Run your SQL, which writes to %s.", strings.Join(c.record.UndoTables, ", "))
	}
	for _, t := range p.tables {
		step("Move %d rows of %s to a copy. Any serial IDs will change.", t.rows, t.name)
		if without := int64(len(events.inOrder)) - t.events; without > 0 {
			step("  %d events have no row there. If other code deleted their rows, the replay brings them back.", without)
		}
	}

	step("Run %d events from %s again, in order.", len(events.inOrder), c.handler.Topic)
	if events.unclaimed > 0 {
		step("  %d of them have no claim, and may include some that failed or were discarded long ago.", events.unclaimed)
	}
	if c.record.IsRebuild && events.unreadable > 0 {
		step("Leave out %d records that can't be decoded or have no event ID.", events.unreadable)
	}
	if events.finalFailures > 0 {
		step("Leave out %d final failures (see docs/guides/failures.md#recover-from-a-flood-of-final-failures).", events.finalFailures)
	}
	if len(c.record.Overwrites) > 0 {
		step("Let the events overwrite values in %s, and keep a copy of the old ones.", strings.Join(c.record.Overwrites, ", "))
	}
	if len(c.record.Unchecked) > 0 {
		step("Write to %s without any checks. Whatever the events add there may COUNT TWICE.", strings.Join(c.record.Unchecked, ", "))
	}
	step("Drop the messages that the handler returns or gives the outbox, and skip AfterCommit callbacks.")
	step("Give Call.Once its saved responses.")
	step("Repeat anything else that the handler does, such as sending an email or publishing directly.")

	for _, t := range p.tables {
		if t.changedRows > 0 {
			c.printf("\n%d of the rows in %s were last written by other code, or in a savepoint. The latest are:\n", t.changedRows, t.name)
			for _, row := range t.changed {
				step("%s", row)
			}
		}
	}
	c.printf("\n")
}

// finish records that every event has run, which only the database can say.
func (c *command) finish(ctx context.Context) error {
	return c.db.transact(ctx, func(tx txn) error {
		var remaining int
		err := tx.scan(ctx, `select count(*) from {schema}idempotency_replay_event e where replay_id = $2 and `+isRemaining,
			[]any{c.subscriberID, c.record.ID}, &remaining)
		if err != nil {
			return err
		}
		if remaining > c.filtered {
			return fmt.Errorf("%d of the events have no claim yet", remaining)
		}

		emptied, err := texts(ctx, tx, `select source from {schema}idempotency_replay_copy where replay_id = $1 and source = any($2::text[])
			group by source having bool_and(old_row is not null)`, c.record.ID, without(c.record.Tables, c.record.Unchecked))
		if err != nil {
			return err
		}
		if len(emptied) > 0 {
			return fmt.Errorf("the events have inserted no rows in place of those that were removed from %s; "+
				"if that's right, add --unchecked %[1]s", emptied[0])
		}

		if c.record.Overtaking, err = c.countOvertaking(ctx, tx); err != nil {
			return err
		}
		return c.advance(ctx, tx, stateFinished, "replay-finished")
	})
}

// countOvertaking counts the events that have run since the undo without being part of the replay. An
// older release's CLI can resume the handler, since it doesn't know about replays.
func (c *command) countOvertaking(ctx context.Context, tx txn) (n int64, err error) {
	err = tx.scan(ctx, `select count(*) from {schema}idempotency_claim c where `+isChosen+`
		and not exists (select from {schema}idempotency_replay_event e where e.replay_id = $4 and e.event_id = c.event_id)`,
		append(c.chosenArgs(), c.record.ID), &n)
	return n, err
}

// printResult describes a finished replay. It fails if the result is in doubt.
func (c *command) printResult(ctx context.Context) error {
	type tableResult struct {
		Source                     string
		Removed, Inserted, Updated int64
	}
	type changedCall struct {
		Part, Saved, Changed string
		Total                int64
	}

	var results []tableResult
	var calls []changedCall
	var leftovers []string
	copyOf := "from " + c.db.Tables.Schema + "idempotency_replay_copy where replay_id = " + strconv.FormatInt(c.record.ID, 10)
	callsQuery := "select distinct part, old_row as saved, new_row as changed " + copyOf + " and source = '" + callSource + "'"

	err := c.db.transact(ctx, func(tx txn) (err error) {
		results, err = list[tableResult](ctx, tx, `select source, count(*) filter (where new_row is null) as removed,
			count(*) filter (where old_row is null) as inserted, count(changes) as updated
			`+copyOf+` and source <> $1 group by source order by source`, callSource)
		if err != nil {
			return err
		}
		if leftovers, err = c.findLeftovers(ctx, tx); err != nil {
			return err
		}
		calls, err = list[changedCall](ctx, tx, `select *, count(*) over () as total from (`+callsQuery+`) calls order by part limit $1`, maxListed)
		return err
	})
	if err != nil {
		return fmt.Errorf("replay %d has finished, but its summary can't be read: %w", c.record.ID, err)
	}

	c.printf("\nReplay %d has finished.\n", c.record.ID)
	for _, r := range results {
		c.printf("  %s: %d rows removed, %d inserted, %d updates\n", r.Source, r.Removed, r.Inserted, r.Updated)
	}
	if c.hasDroppedMessages {
		c.printf("The handler's messages weren't published again, so their consumers still have the old values. If those are wrong, " +
			"see docs/guides/recover.md#correct-other-services.\n")
	}
	if c.filtered > 0 {
		c.printf("Other middleware dropped %d events that had no claim.\n", c.filtered)
	}
	if c.finalFailures > 0 {
		c.printf("%d events failed for good, and ran their OnFinalFailure callbacks.\n", c.finalFailures)
	}

	if len(calls) > 0 {
		c.printf("%d calls were made with a different request than the fixed handler's. "+
			"Settle the differences with the provider, unless you did after an earlier replay. The first %d are:\n", calls[0].Total, len(calls))
		for _, call := range calls {
			c.printf("  %s: sent %.300s, but should have sent %.300s\n", call.Part, call.Saved, call.Changed)
		}
		c.printf("To list them all, run: %s\n", callsQuery)
	}
	c.printf("The copy has each row before and after the replay. To see a few, run: select * %s limit 20\n", copyOf)

	if len(leftovers) > 0 {
		return fmt.Errorf("the events didn't rewrite some rows that they wrote the first time, perhaps because the handler checks a version; "+
			"if these are wrong, replay again with an --undo-sql that resets them:\n  %s", strings.Join(leftovers, "\n  "))
	}
	if c.record.Overtaking > 0 {
		return fmt.Errorf("%d new events ran ahead of older ones, because someone resumed the handler; "+
			"run the same command again to put them in order", c.record.Overtaking)
	}
	return nil
}
