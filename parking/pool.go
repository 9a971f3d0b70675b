package parking

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// pools has the retries on each pool, because several handlers and stores may use one.
var pools shared[parked.Pool, connections]

// connections has an element for each retry that may use a connection. A [capacity] is not enough, because that of a batch handler
// is far above the size of its pool. Each retry has a transaction of its own.
type connections chan struct{}

// joinPool lets retries use all connections but one, which stays free for the broker's messages. They share a pool that has only one.
func joinPool(pool parked.Pool) (c connections, leave func() bool) {
	return pools.join(pool, func() connections { return make(connections, max(pool.Size-1, 1)) })
}

// take waits for a permit and a connection. The caller must call done, even after an error.
func (c connections) take(ctx context.Context, s *share) (done func(), wasFull bool, err error) {
	release, err := s.take(ctx, true)
	select {
	case c <- struct{}{}:
	default:
		// The broker's messages may need the permit meanwhile.
		release()
		select {
		case c <- struct{}{}:
		case <-ctx.Done():
			return func() {}, true, ctx.Err()
		}
		wasFull = true
		release, err = s.take(ctx, true)
	}
	return func() { <-c; release() }, wasFull, err
}
