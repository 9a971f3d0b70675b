package stores

import (
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/core/install"
)

// BrokerTraits implements [install.BrokerStore].
func (h *Hooks) BrokerTraits() install.BrokerTraits {
	return install.BrokerTraits{
		Pool:    func(context.Context) chan struct{} { return h.limit },
		History: History{Source: h},
	}
}

// History implements [install.History] on all of a store's databases.
type History struct {
	Source Source
}

// SubscriberIDs implements [install.History].
func (h History) SubscriberIDs(ctx context.Context) ([]string, error) {
	ids, err := Gather(ctx, h.Source, allDatabases, func(ctx context.Context, db Database) ([]string, error) {
		var ids []string
		for id := ""; ; ids = append(ids, id) {
			var err error
			id, err = db.Claims.NextSubscriber(ctx, id)
			if id == "" || err != nil {
				return ids, err
			}
		}
	})

	slices.Sort(ids)
	return slices.Compact(ids), err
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
