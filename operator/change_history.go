package operator

import (
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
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

func isFinalFailure(record audit.Change) bool {
	return record.Action == audit.FinalFailure
}

// readChanges returns the audit records of an event or call. routingID selects the shard, as in
// [gather].
func (f finder) readChanges(ctx context.Context, id, routingID string) []audit.Change {
	// An empty ID would match the records of changes to whole handlers.
	if id == "" {
		return nil
	}

	find := func(ctx context.Context, db database) ([]audit.Change, error) {
		return db.Audit.Find(ctx, id, maxChanges)
	}
	return readSection(ctx, f.sectionReader, changesSection, func(ctx context.Context) ([]audit.Change, error) {
		return gather(ctx, f.store, routingID, find)
	})
}
