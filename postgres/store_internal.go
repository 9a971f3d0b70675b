package postgres

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// The methods in this file are exported only so that the library's other packages can call them.
// Besides the interfaces below, they implement install.History and the root package's pooledStore
// and isolatingStore.
var (
	_ parked.Store  = (*Store)(nil)
	_ stores.Source = (*Store)(nil)
)

// FindPredecessors looks for claims that a handler may have left under another subscriber ID or
// schema, so that the middleware can warn about them at startup.
//
// Deprecated: This method is for the library's internal use. To list the subscriber IDs that have
// claims, use Stats.
func (s *Store) FindPredecessors(ctx context.Context, subscriberID, topic string) (ids, schemas []string, err error) {
	return stores.FindPredecessors(ctx, s, subscriberID, topic)
}

// VisitTables gives package operator access to the store's tables. It ignores the ID that selects a
// shard, since this store has only one database.
//
// Deprecated: This method is for the library's internal use. Use operator.Handler or the
// [idempotency.Operator] methods instead.
func (s *Store) VisitTables(ctx context.Context, _ string, visit stores.Visitor) error {
	return visit(ctx, stores.Database{Parts: s.parts})
}

// ParkingTable gives package parking access to the store's parked events.
//
// Deprecated: This method is for the library's internal use. Use parking.TableOf instead.
func (s *Store) ParkingTable() parked.Table {
	return s.parts.Parked
}

// MaxTransactions returns how many of the pool's connections events can use at once. The middleware
// uses it to limit concurrency in batch handlers.
//
// Deprecated: This method is for the library's internal use. Check your pool's size instead.
func (s *Store) MaxTransactions() int {
	return s.limit.Max()
}

// IsolatedSubscribers returns the subscriber IDs passed to [WithIsolation], so that the middleware
// can log any that don't match a handler.
//
// Deprecated: This method is for the library's internal use and has no replacement.
func (s *Store) IsolatedSubscribers() []string {
	return s.parts.Levels.NamedSubscribers()
}
