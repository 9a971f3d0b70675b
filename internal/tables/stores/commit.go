package stores

import (
	"context"

	"github.com/watermill-idempotency/idempotency"
)

// Commit stores a claim that doesn't belong to a message, such as the one that pauses a handler. It
// also succeeds if the claim already exists.
func Commit(ctx context.Context, store idempotency.Store, claim idempotency.Claim) error {
	tx, _, err := store.Claim(ctx, claim)
	if err != nil {
		return err
	}

	alreadyExists := tx == nil
	if alreadyExists {
		return nil
	}
	return tx.Commit(ctx, nil)
}
