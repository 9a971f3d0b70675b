package stores

import (
	"context"
	"maps"
	"slices"
	"sync"
)

// Database is one of the databases of a store.
type Database struct {
	Parts
	// Shard is the name of the database in package shards, or "".
	Shard string
}

// Visitor works on one database.
type Visitor func(ctx context.Context, db Database) error

// Source is a store that lets the operator page reach its tables.
type Source interface {
	// VisitTables calls visit for the database of an event ID or an operation key. If id is empty, it calls visit for all databases
	// concurrently, and may return before a silent one has answered.
	VisitTables(ctx context.Context, id string, visit Visitor) error
}

// Gather asks the databases that [Source.VisitTables] chooses for id, and joins the answers in the order of the shards. If some shards
// are down, the answers of the others come with the error. A store that does not lead to the library's tables has no answers.
func Gather[T any](ctx context.Context, store any, id string, ask func(ctx context.Context, db Database) ([]T, error)) (all []T, err error) {
	source, ok := Find[Source](store)
	if !ok {
		return nil, nil
	}
	var mu sync.Mutex
	answers := make(map[string][]T)
	err = source.VisitTables(ctx, id, func(ctx context.Context, db Database) error {
		some, err := ask(ctx, db)
		mu.Lock()
		defer mu.Unlock()
		answers[db.Shard] = append(answers[db.Shard], some...)
		return err
	})
	mu.Lock()
	defer mu.Unlock()
	for _, shard := range slices.Sorted(maps.Keys(answers)) {
		all = append(all, answers[shard]...)
	}
	return all, err
}
