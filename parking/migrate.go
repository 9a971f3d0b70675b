package parking

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
)

// Migrate creates the tables of parking beside those of the store. Call it at every start, in any number of instances. If the
// tables exist, it only reads. Consumers go on meanwhile.
func Migrate(ctx context.Context, store idempotency.Store) error {
	table, err := findTable(store)
	if err == nil {
		err = table.Migrate(ctx)
	}
	if err != nil {
		return fmt.Errorf("parking: Migrate: %w", err)
	}
	return nil
}
