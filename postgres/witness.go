package postgres

import "context"

// Witness watches a second connection until ctx ends. The middleware calls it for an event that keeps losing its own.
func (t *tx) Witness(ctx context.Context) (isAlive func() bool) {
	return t.store.claims.Witness(ctx, t.store.limit)
}
