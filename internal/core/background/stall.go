package background

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// TryTwice keeps one dead connection from holding up an urgent statement. If try fails or takes
// [limits.StallTimeout], it's called again and gets another connection from the pool. The second
// call has all the remaining time, since the database may just be slow.
//
// Some drivers ignore the context on a dead connection, so the two calls may overlap.
func TryTwice[V any](ctx context.Context, try func(ctx context.Context) (V, error)) (V, error) {
	firstCtx, cancel := context.WithTimeout(ctx, limits.StallTimeout)
	defer cancel()

	var value V
	var err error
	returned := make(chan struct{})
	go func() {
		defer close(returned)

		err = fault.Guard(func() (err error) {
			value, err = try(firstCtx)
			return err
		})
	}()

	hasReturned := wait.ClosesWithin(returned, limits.StallTimeout+limits.StallGrace)
	if hasReturned && (err == nil || ctx.Err() != nil) {
		return value, err
	}
	return try(ctx)
}
