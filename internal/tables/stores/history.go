package stores

import (
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/core/install"
)

// History implements [install.History] on all of a store's databases.
type History struct {
	Source Source
}

// RecentTopics implements [install.History].
func (h History) RecentTopics(ctx context.Context, subscriberID string) ([]string, error) {
	return Gather(ctx, h.Source, allDatabases, func(ctx context.Context, db Database) ([]string, error) {
		return db.Claims.RecentTopics(ctx, subscriberID)
	})
}

// readersKey is a key for [background.Once].
type readersKey struct{ source Source }

// Readers implements [install.History].
func (h History) Readers(ctx context.Context) (map[string][]string, error) {
	return background.Once(ctx, readersKey{h.Source}, func() (map[string][]string, error) {
		list := func(ctx context.Context, db Database) ([]map[string][]string, error) {
			byTopic, err := db.unusedIDsByTopic(ctx, func(string) bool { return false })
			return []map[string][]string{byTopic}, err
		}
		databases, err := Gather(ctx, h.Source, allDatabases, list)

		// Several claims or shards may report the same IDs.
		readers := make(map[string][]string)
		for _, byTopic := range databases {
			for topic, ids := range byTopic {
				all := slices.Concat(readers[topic], ids)
				slices.Sort(all)
				readers[topic] = slices.Compact(all)
			}
		}
		return readers, err
	})
}

// Feeds implements [install.History]. The oldest records come first, since a shard that was added
// later has younger copies.
func (h History) Feeds(ctx context.Context, topic string) ([]install.FeedRecord, error) {
	records, err := Gather(ctx, h.Source, allDatabases, func(ctx context.Context, db Database) ([]install.FeedRecord, error) {
		return db.Audit.Feeds(ctx, topic)
	})

	slices.SortFunc(records, func(a, b install.FeedRecord) int { return a.SavedAt.Compare(b.SavedAt) })
	return records, err
}

// SaveFeed implements [install.History]. Every database gets a copy, so that any shard can be removed.
func (h History) SaveFeed(ctx context.Context, topic string, record install.FeedRecord) error {
	return h.Source.VisitTables(ctx, allDatabases, func(ctx context.Context, db Database) error {
		return db.Audit.SaveFeed(ctx, topic, record)
	})
}
