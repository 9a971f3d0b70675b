package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// This file lists the record of changes for one handler.

const noChanges = "No change of this handler is on record. Records end with the retention, and need access to the table idempotency_change."

// handler returns the page of a handler, which has its pause and its changes.
func (by finder) handler(ctx context.Context, subscriberID string) *found {
	f := &found{finder: by, Text: subscriberID, IsHandler: true, Open: &status{page: by.page}, ifEmpty: noChanges}
	f.Open.addPause(ctx, f.store, subscriberID)
	f.Open.read(ctx, "changes by people", func(ctx context.Context) (err error) {
		// One more change shows whether another page follows.
		f.Open.changes, err = listChanges(ctx, f.store, subscriberID, by.page*perPage+1)
		return err
	})
	return f
}

// listChanges returns the last changes of each database, newest first.
func listChanges(ctx context.Context, s Store, subscriberID string, limit int) ([]audit.Change, error) {
	changes, err := stores.Gather(ctx, s, "", func(ctx context.Context, db stores.Database) ([]audit.Change, error) {
		return db.Audit.List(ctx, subscriberID, limit)
	})
	slices.SortStableFunc(changes, func(a, b audit.Change) int { return b.ChangedAt.Compare(a.ChangedAt) })
	return changes, err
}

// changes prints the whole list, because a person needs each event of a mistaken discard.
func (c *command) changes(ctx context.Context, subscriberID string) error {
	// An empty list must be [] in JSON, not null.
	all := []audit.Change{}
	err := within(ctx, exportTimeout, func(ctx context.Context) error {
		changes, err := listChanges(ctx, c.store, subscriberID, math.MaxInt32)
		if all = append(all, changes...); err != nil || len(all) > 0 {
			return err
		}
		return checkSubscriber(ctx, c.store, subscriberID)
	})
	if c.asJSON {
		return errors.Join(c.print(all), err)
	}
	if len(all) == 0 && err == nil {
		fmt.Fprintln(c.out, noChanges)
	}
	list := newTable(c.out, "TIME", "USER", "ACTION", "EVENT", "POSITION")
	for _, change := range all {
		list.row(display.ExactTime(change.ChangedAt), display.Line(change.User), display.Line(change.Action),
			cmp.Or(display.Line(change.EventID), "-"), cmp.Or(display.Line(change.Position), "-"))
	}
	return errors.Join(list.Flush(), err)
}
