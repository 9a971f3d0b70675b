package otel

import (
	"context"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/trace"

	"github.com/watermill-idempotency/idempotency/internal/contract"
)

// newCallTracer returns the function through which the middleware gives each external call a span.
// An observer couldn't do that, since the span has to be in the context of Do or Find.
func newCallTracer(tracer trace.Tracer) contract.CallTraceFunc {
	return func(ctx context.Context, name, operationKey string, isLookup bool) (context.Context, contract.EndCallFunc) {
		spanName := "call " + name
		if isLookup {
			spanName = "find " + name
		}

		ctx, span := tracer.Start(ctx, spanName, trace.WithSpanKind(trace.SpanKindClient), trace.WithAttributes(
			attribute.String("idempotency.call.name", name),
			attribute.String("idempotency.call.operation_key", operationKey),
		))

		return ctx, func(endedAt time.Time, outcome string, err error) {
			span.SetAttributes(attribute.String("idempotency.call.outcome", outcome))
			if err != nil {
				setError(span, err)
			}
			span.End(trace.WithTimestamp(endedAt))
		}
	}
}
