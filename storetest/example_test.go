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
			// With a SQL database, Write would insert a row and Effects would count the rows.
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

// This example runs the suite against the in-memory store. To test your own store, copy testStore into a test file,
// rename it TestStore and replace the backend.
func Example() {
	_ = testStore
}
