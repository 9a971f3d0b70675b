package report

import (
	"context"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
)

// ListChanges returns a handler's audit records since a time, newest first. The limit applies to
// each shard.
func ListChanges(
	ctx context.Context, store backend.Reader, subscriberID string, since time.Time, limit int,
) ([]audit.Change, error) {
	list := func(ctx context.Context, db backend.Database) ([]audit.Change, error) {
		return db.Audit.List(ctx, subscriberID, since, limit)
	}
	changes, err := backend.Gather(ctx, store, backend.AllShards, list)

	// The database may have rounded the time down.
	changes = slices.DeleteFunc(changes, func(change audit.Change) bool { return change.ChangedAt.Before(since) })
	slices.SortStableFunc(changes, newestChangeFirst)
	hideFinalErrors(store.Privacy, changes)
	return changes, err
}

func newestChangeFirst(a, b audit.Change) int {
	return b.ChangedAt.Compare(a.ChangedAt)
}

// IsFinalFailure reports whether an audit record is that of a final failure.
func IsFinalFailure(record audit.Change) bool {
	return record.Action == audit.FinalFailure
}

// ReadChanges returns the audit records of an event or call. routingID selects the shard, as in
// [backend.Gather].
func (f Finder) ReadChanges(ctx context.Context, id, routingID string) []audit.Change {
	// An empty ID would match the records of changes to whole handlers.
	if id == "" {
		return nil
	}

	find := func(ctx context.Context, db backend.Database) ([]audit.Change, error) {
		return db.Audit.Find(ctx, id, maxChanges)
	}
	changes := readSection(ctx, f.sectionReader, changesSection, func(ctx context.Context) ([]audit.Change, error) {
		return backend.Gather(ctx, f.store, routingID, find)
	})

	hideFinalErrors(f.store.Privacy, changes)
	return changes
}
