package storetest_test //nolint:testableexamples // It needs a *testing.T, so TestExample runs it.

import (
	"context"
	"testing"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/storetest"
)

func testStore(t *testing.T) {
	storetest.Run(t, func(*testing.T) storetest.Backend {
		store := idempotencytest.NewMemStore()
		return storetest.Backend{
			Store: store,
			// With a SQL database, Write inserts the effect into a table, and Effects counts the rows of that table.
			Write: func(_ context.Context, tx any, effect string) error {
				return tx.(*idempotencytest.MemTx).Write(effect)
			},
			Effects: func(context.Context) (map[string]int, error) {
				counts := make(map[string]int)
				for _, effect := range store.Effects() {
					counts[effect]++
				}
				return counts, nil
			},
		}
	})
}

// The suite checks the store in memory. Copy the function into a test file, name it TestStore, and open your own store instead.
func Example() {
	_ = testStore
}
