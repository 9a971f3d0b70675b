package stores

import (
	"context"
	"maps"
	"slices"
	"sync"
)

// Database is one of a store's databases. Only a store from the shards package has more than one.
type Database struct {
	Parts

	// Shard is the database's name in the shards package. It's empty for other stores.
	Shard string
}

// Visitor is called by [Source.VisitTables] for each database.
type Visitor func(ctx context.Context, db Database) error

// Source is a store that gives the web UI direct access to its tables.
type Source interface {
	// VisitTables calls visit for the database that holds id, which is an event ID or an operation
	// key. If id is empty, it visits all databases concurrently, and may return while visit is
	// still waiting for an unresponsive one.
	VisitTables(ctx context.Context, id string, visit Visitor) error
}

// Gather runs query on the databases that [Source.VisitTables] selects for id, and concatenates the
// results in order of shard name. If some shards are down, it returns the other shards' results
// along with the error. It returns nothing if store neither is nor wraps a [Source].
func Gather[T any](
	ctx context.Context,
	store any,
	id string,
	query func(ctx context.Context, db Database) ([]T, error),
) ([]T, error) {
	source, ok := Find[Source](store)
	if !ok {
		return nil, nil
	}

	var mu sync.Mutex // guards byShard
	byShard := make(map[string][]T)

	err := source.VisitTables(ctx, id, func(ctx context.Context, db Database) error {
		results, err := query(ctx, db)

		mu.Lock()
		defer mu.Unlock()

		byShard[db.Shard] = append(byShard[db.Shard], results...)
		return err
	})

	// The lock is still needed, because a slow shard's visitor can outlive VisitTables.
	mu.Lock()
	defer mu.Unlock()

	var all []T
	for _, shard := range slices.Sorted(maps.Keys(byShard)) {
		all = append(all, byShard[shard]...)
	}
	return all, err
}
