// Package wait provides the ways that deliveries and background jobs wait: for a backoff, a
// channel, an interval or their turn.
package wait

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// maxDoublings keeps the exponential backoff from overflowing.
const maxDoublings = 20

// Backoff sleeps before the nth retry, and returns false if ctx is canceled. The delay starts at
// first and doubles up to [limits.LongestBackoff], and jitter shortens it by up to half. There's no
// delay if n is 0.
func Backoff(ctx context.Context, first time.Duration, n int) bool {
	if n == 0 {
		return ctx.Err() == nil
	}

	if ctx.Value(hurryKey{}) != nil {
		return Sleep(ctx, time.Millisecond)
	}

	doublings := min(n-1, maxDoublings)
	return SleepWithJitter(ctx, min(first<<doublings, limits.LongestBackoff))
}

// hurryKey marks a context from [Hurry]. idempotencytest sets it on the messages that it delivers,
// since a test can't pass options to the service's middleware.
type hurryKey struct{}

// Hurry returns a context in which [Backoff] sleeps for only a millisecond.
func Hurry(ctx context.Context) context.Context {
	return context.WithValue(ctx, hurryKey{}, true)
}

// SleepWithJitter is like [Sleep], but randomly shortens d by up to half.
func SleepWithJitter(ctx context.Context, d time.Duration) bool {
	jitter := rand.N(d / 2) //nolint:gosec // Jitter doesn't need a secure source.
	return Sleep(ctx, d/2+jitter)
}

// Sleep waits for d, and returns false as soon as ctx is canceled.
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

// ClosesWithin waits for ch to be closed, and returns false if the timeout expires first.
func ClosesWithin(ch <-chan struct{}, timeout time.Duration) bool {
	select {
	case <-ch:
		return true
	case <-time.After(timeout):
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

// Detached returns a context for cleanup that has to run even if ctx is canceled. It keeps ctx's
// values and expires after [limits.CleanupTimeout].
func Detached(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), limits.CleanupTimeout)
}

// Outlast returns a context that keeps ctx's values but ignores its cancellation. Instead, it's
// canceled a grace period after end is closed.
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

// Every calls fn repeatedly until ctx is canceled, waiting for interval before each call.
func Every(ctx context.Context, interval time.Duration, fn func()) {
	for !ClosesWithin(ctx.Done(), interval) {
		fn()
	}
}
