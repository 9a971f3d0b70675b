package idempotency

import (
	"context"
	"math/rand/v2"
	"time"
)

// pause waits for first, doubled n-1 times, with jitter. It does not wait if n is 0. It reports whether ctx is still alive.
func pause(ctx context.Context, first time.Duration, n int) bool {
	if n == 0 {
		return ctx.Err() == nil
	}
	d := min(first<<min(n-1, 20), longestPause)
	return sleep(ctx, d/2+rand.N(d/2)) //nolint:gosec // Jitter needs no secure source.
}

// sleep waits for d and reports whether ctx is still alive.
func sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

func closesWithin(ch <-chan struct{}, limit time.Duration) bool {
	select {
	case <-ch:
		return true
	case <-time.After(limit):
		return false
	}
}

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}
