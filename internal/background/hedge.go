package background

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// Try is one way to get a result from the database.
type Try[V any] func(ctx context.Context) (V, error)

// Hedge keeps one dead connection from holding up an urgent statement. If first fails or takes
// [limits.HedgeDelay], Hedge also calls second, which gets another connection from the pool. It
// returns the earliest success and cancels the other call, or else the last error.
//
// The first call keeps running, because it may only be queuing for a busy pool.
func Hedge[V any](ctx context.Context, first, second Try[V]) (V, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	results := make(chan result[V], 2)
	run := func(try Try[V]) {
		var r result[V]
		r.err = fault.Guard(func() (err error) {
			r.value, err = try(ctx)
			return err
		})
		results <- r
	}

	go run(first)
	select {
	case r := <-results:
		if r.err == nil || ctx.Err() != nil {
			return r.value, r.err
		}
		return second(ctx)
	case <-time.After(limits.HedgeDelay):
	}

	go run(second)
	r := <-results
	if r.err != nil {
		r = <-results
	}
	return r.value, r.err
}
