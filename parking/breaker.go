package parking

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Breaker is a circuit breaker that stops new events from calling a service that's down. Without it, every event makes
// one failed call before it's parked, because parking can't tell in advance which events need the service.
//
// Use one Breaker per service you call. The zero value is ready to use, and a Breaker is safe for concurrent use.
type Breaker struct {
	mu       sync.Mutex
	failures int
	lastErr  error
	lastCall time.Time
}

// Do runs call and returns its error. Pass the message's context, or one derived from it.
//
// The breaker opens after five consecutive [idempotency.Unavailable] errors. While it's open, Do skips call and returns
// an error wrapping the most recent failure, so the event is parked immediately. Do still allows one call per second,
// plus the retries that parking uses to probe the service. The breaker closes as soon as a call returns anything other
// than Unavailable.
//
// Return Do's error from your handler. If you swallow it, the event commits even though the call was never made.
func (b *Breaker) Do(ctx context.Context, call func() error) error {
	t, ok := ctx.Value(parked.HooksKey{}).(*ticket)
	isProbe := ok && t.isProbe
	if !isProbe {
		if err := b.admit(); err != nil {
			return err
		}
	}
	err := call()

	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case !errors.Is(err, idempotency.ErrUnavailable), errors.Is(err, idempotency.ErrPermanent):
		b.failures = 0
	case errors.Is(err, idempotency.ErrUncertain):
		// This error is about one call, so other events must not get it.
	// Probes do not count, because one event that is always unavailable would stop all others.
	case !isProbe:
		b.failures, b.lastErr, b.lastCall = b.failures+1, err, time.Now()
	}
	return err
}

func (b *Breaker) admit() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.failures >= breakAfter && time.Since(b.lastCall) < pollInterval {
		return fmt.Errorf("not called, because earlier calls failed: %w", b.lastErr)
	}
	b.lastCall = time.Now()
	return nil
}
