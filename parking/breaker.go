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

// Breaker keeps new events from calling a service that is down. Without one, each event calls once before it is parked, because
// only its handler knows whether it needs the service.
//
// Use one Breaker for each service. The zero value is ready, and it is safe for concurrent use.
type Breaker struct {
	mu       sync.Mutex
	failures int
	lastErr  error
	lastCall time.Time
}

// Do runs call and returns its error. Pass the message's context, or one that is derived from it.
//
// After five errors of [idempotency.Unavailable] in a row, Do skips call and returns an error that wraps the last one. The
// event is then parked at once. Do still lets one call a second through, and the retries with which parking probes the service.
// When one of these calls has another result, Do runs all calls again.
//
// If the handler ignores that error, the event commits without the call, as it does if the handler ignores the service's own error.
func (b *Breaker) Do(ctx context.Context, call func() error) error {
	t, ok := ctx.Value(parked.TicketKey{}).(*ticket)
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
