package operator

import (
	"cmp"
	"context"
	"errors"
	"log/slog"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// This file leaves the record of a change, in the log and in the database.

var errNoTables = errors.New("the store has no table for this record")

// newAuthor returns an author whose records go to the log if the database does not take them.
func newAuthor(ctx context.Context, s Store, user, action string) *audit.Author {
	return &audit.Author{User: user, Action: action, NotSaved: func(subjects []audit.Subject, err error) {
		for _, subject := range subjects {
			loggerOf(s).WarnContext(ctx, "idempotency: the record of a change is only in this log; migrate the tables, and grant access to idempotency_change",
				"user", user, "action", action, "subscriber", subject.SubscriberID, "event_id", subject.EventID, "position", subject.Position, "err", err)
		}
	}}
}

// recorded adds the record to an action on one event or call. The table of parked events records its own changes.
func recorded(apply applyFunc) applyFunc {
	return func(ctx context.Context, s Store, c *change) (bool, error) {
		changed, err := apply(ctx, s, c)
		if !changed || err != nil {
			return changed, err
		}
		subject := audit.Subject{SubscriberID: c.Of, EventID: c.ID}
		if c.Call != nil {
			subject = audit.Subject{EventID: c.Call.String()}
		}
		record(ctx, s, c.ID, subject)
		return true, nil
	}
}

// record saves a change that was made. id is the event ID or operation key that chooses the database.
func record(ctx context.Context, s Store, id string, subject audit.Subject) {
	found, err := databasesOf(ctx, s, id)
	if len(found) == 0 {
		audit.AuthorOf(ctx).NotSaved([]audit.Subject{subject}, cmp.Or(err, errNoTables))
		return
	}
	recordIn(ctx, found[0], subject)
}

// databasesOf returns the database of an event ID or operation key, or all if id is empty.
func databasesOf(ctx context.Context, s Store, id string) ([]stores.Database, error) {
	return stores.Gather(ctx, s, id, func(_ context.Context, db stores.Database) ([]stores.Database, error) {
		return []stores.Database{db}, nil
	})
}

// recordIn saves the change even if the person has left.
func recordIn(ctx context.Context, db stores.Database, subject audit.Subject) {
	by := audit.AuthorOf(ctx)
	ctx, cancel := wait.Detached(ctx)
	defer cancel()
	if err := db.Audit.Save(ctx, by, subject); err != nil {
		by.NotSaved([]audit.Subject{subject}, err)
	}
}

// maxChanges is how many changes of one event a lookup shows.
const maxChanges = 100

// readChanges asks the database of id, or all if that is empty.
func (f *found) readChanges(ctx context.Context, id string) {
	// The changes without an event ID are those of whole handlers.
	if f.Text == "" {
		return
	}
	f.Open.read(ctx, "changes by people", func(ctx context.Context) (err error) {
		f.Changes, err = stores.Gather(ctx, f.store, id, func(ctx context.Context, db stores.Database) ([]audit.Change, error) {
			return db.Audit.Find(ctx, f.Text, maxChanges)
		})
		return err
	})
}

// whoDidWhat returns a sentence such as "ann discarded the event for shipping at 2026-01-02 03:04:05 UTC".
func whoDidWhat(c audit.Change) string {
	// A later release may have further actions.
	text := cmp.Or(display.Line(c.User), "Somebody") + " " + cmp.Or(actions[c.Action].did, "ran "+display.Line(c.Action))
	if c.SubscriberID != "" {
		text += " for " + display.Line(c.SubscriberID)
	}
	text += " at " + display.ExactTime(c.ChangedAt)
	if c.Position != "" {
		text += " (" + display.Line(c.Position) + ")"
	}
	return text + "."
}

func log(ctx context.Context, s Store, user, action, of, id string, c *change, err error) {
	level := slog.LevelInfo
	if err != nil {
		level = slog.LevelError
	}
	args := []any{"user", user, "action", action, "of", of, "id", id, "error", err}
	if kind := actions[action].kind; kind != kindCall && kind != kindOutbox {
		args = append(args, "subscriber", of)
	}
	if c != nil && c.NeedsAnswer {
		args = append(args, "answer", c.Answer, "previous_answer", string(c.Call.Answer))
	}
	if c != nil && c.Parked != nil {
		args = append(args, "event_id", c.Parked.EventID)
	}
	if c != nil && c.OutboxMessage != nil {
		args = append(args, "event_id", c.OutboxMessage.ID())
	}
	if c != nil && c.isForMany() {
		args = append(args, "events", c.events, "token", c.token)
	}
	loggerOf(s).Log(ctx, level, "idempotency: operator made a change", args...)
}
