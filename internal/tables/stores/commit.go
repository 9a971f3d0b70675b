package stores

import (
	"context"

	"github.com/watermill-idempotency/idempotency"
)

// Commit stores a claim that belongs to no message. It succeeds if the claim exists already.
func Commit(ctx context.Context, store idempotency.Store, c idempotency.Claim) error {
	tx, _, err := store.Claim(ctx, c)
	if tx == nil {
		return err
	}
	return tx.Commit(ctx, nil)
}
