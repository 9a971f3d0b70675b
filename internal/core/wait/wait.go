// Package wait has the ways in which deliveries and background jobs wait: for a backoff, a channel, an interval or their turn.
package wait

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// Backoff waits for first, doubled n-1 times, with jitter. It does not wait if n is 0. It reports whether ctx is still alive.
func Backoff(ctx context.Context, first time.Duration, n int) bool {
	if n == 0 {
		return ctx.Err() == nil
	}
	d := min(first<<min(n-1, 20), limits.LongestBackoff)
	return Sleep(ctx, d/2+rand.N(d/2)) //nolint:gosec // Jitter needs no secure source.
}

// Sleep waits for d and reports whether ctx is still alive.
func Sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

// ClosesWithin waits for ch, and reports whether it closed in time.
func ClosesWithin(ch <-chan struct{}, limit time.Duration) bool {
	select {
	case <-ch:
		return true
	case <-time.After(limit):
		return false
	}
}

// IsClosed reports whether ch is closed, without waiting.
func IsClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

// Detached returns a context with the message's values that ends after [limits.CleanupTimeout] and not with the message's.
func Detached(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), limits.CleanupTimeout)
}

// Outlast returns a context with the values of ctx that ends only when the grace has passed after end is closed.
func Outlast(ctx context.Context, end <-chan struct{}, grace time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	go func() {
		defer cancel()
		select {
		case <-end:
			Sleep(ctx, grace)
		case <-ctx.Done():
		}
	}()
	return ctx, cancel
}

// Every runs pass after each interval until ctx ends.
func Every(ctx context.Context, interval time.Duration, pass func()) {
	for !ClosesWithin(ctx.Done(), interval) {
		pass()
	}
}
