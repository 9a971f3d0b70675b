package background

import (
	"context"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// lock is a mutex that serves its callers in order, and lets them give up.
type lock chan struct{}

func newLock() lock {
	return make(lock, 1)
}

// acquire waits for the lock. If the caller still has it [limits.CleanupTimeout] after ctx has been
// canceled, the lock passes on anyway. Some drivers ignore the context on a dead connection, which
// must not stop the work of every handler.
func (l lock) acquire(ctx context.Context) (release func(), err error) {
	select {
	case l <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	unlock := sync.OnceFunc(func() { <-l })
	stopWatching := context.AfterFunc(ctx, func() {
		time.AfterFunc(limits.CleanupTimeout, unlock)
	})

	return func() {
		stopWatching()
		unlock()
	}, nil
}
