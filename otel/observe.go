package otel

import (
	"context"
	"sync/atomic"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/trace"

	"github.com/watermill-idempotency/idempotency"
)

// lastResultKey is the context key for an atomic pointer to a delivery's latest
// [idempotency.Result]. [Middleware] sets the key, [Observe] stores each result in the pointer, and
// Middleware reads the last one when the handler returns. The two are registered separately, so the
// context is all they share.
//
// Observe can't set the span's status itself, because an outer Retry middleware may still succeed,
// and a span's error status can't be unset.
type lastResultKey struct{}

// Observe records the result of a delivery on the span started by [Middleware]. Pass it to
// [idempotency.WithObservers]. It sets these attributes:
//
//	idempotency.event_id       the event ID
//	idempotency.subscriber_id  the subscriber ID
//	idempotency.outcome        the name of the idempotency.Outcome, such as "processed" or "duplicate"
//	idempotency.parked         whether the event was parked
//	idempotency.attempt        the number of the last attempt, starting at 1
//	idempotency.batch_size     the number of events in the transaction, only for batch handlers
//
// Each retried attempt adds a "retry" span event. If the event fails, the span's status is set to
// Error, even when parking or a PoisonQueue keeps the error from reaching the router.
func Observe(ctx context.Context, r idempotency.Result) {
	span := trace.SpanFromContext(ctx)
	if r.Outcome == idempotency.Retried {
		span.AddEvent("retry", trace.WithAttributes(
			attribute.Int("idempotency.attempt", r.Attempt),
			attribute.String("error", r.Err.Error()),
		))
		return
	}

	if lastResult, ok := ctx.Value(lastResultKey{}).(*atomic.Pointer[idempotency.Result]); ok {
		lastResult.Store(&r)
	}

	span.SetAttributes(
		attribute.String("idempotency.event_id", r.Key.EventID),
		attribute.String("idempotency.subscriber_id", r.Key.SubscriberID),
		attribute.String("idempotency.outcome", r.Outcome.String()),
		attribute.Bool("idempotency.parked", r.IsParked),
		attribute.Int("idempotency.attempt", r.Attempt),
	)
	if r.BatchSize > 0 {
		span.SetAttributes(attribute.Int("idempotency.batch_size", r.BatchSize))
	}
}
