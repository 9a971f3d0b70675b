package operator

import (
	"cmp"
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// listChanges returns a handler's audit records, newest first. The limit applies to each shard.
func listChanges(ctx context.Context, store reader, subscriberID string, limit int) ([]audit.Change, error) {
	list := func(ctx context.Context, db database) ([]audit.Change, error) {
		return db.Audit.List(ctx, subscriberID, limit)
	}
	changes, err := gather(ctx, store, allShards, list)

	slices.SortStableFunc(changes, newestChangeFirst)
	return changes, err
}

func newestChangeFirst(a, b audit.Change) int {
	return b.ChangedAt.Compare(a.ChangedAt)
}

// auditSentence returns a sentence such as "ann discarded the event for shipping at 2026-01-02
// 03:04:05 UTC."
func auditSentence(record audit.Change) string {
	if isFinalFailure(record) {
		return "The event failed permanently in " + display.Line(record.SubscriberID) + " at " +
			display.ExactTime(record.ChangedAt) + ": " + display.Summary(record.Position)
	}

	// The record may come from a later release that has more actions.
	phrase := "ran " + display.Line(record.Action)
	if known, ok := actions[record.Action]; ok {
		phrase = known.auditPhrase
	}

	text := authorName(record) + " " + phrase
	if record.SubscriberID != "" {
		text += " for " + display.Line(record.SubscriberID)
	}
	text += " at " + display.ExactTime(record.ChangedAt)
	if record.Position != "" {
		text += " (" + display.Line(record.Position) + ")"
	}
	return text + "."
}

func authorName(record audit.Change) string {
	return cmp.Or(display.Line(record.User), "Someone")
}
