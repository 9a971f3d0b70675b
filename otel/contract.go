package otel

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// This file declares how this package passes traces to the outbox. The declarations are copies of
// those in the middleware's internal/contract package. Change both sides together, or the outbox's
// lookup will silently find nothing.
//
// The copies match because they're aliases of unnamed types, which are identical wherever they're
// declared. The key's field is never set: its name is what distinguishes it from other keys.

type (
	// traceKey is the context key for a [traceFunc]. [Middleware] sets it in the message's context,
	// and package outbox reads it when it stores a message. The outbox can't call the function
	// directly, because it doesn't depend on OpenTelemetry.
	traceKey = struct{ IdempotencyTrace bool }

	// traceFunc returns metadata with the trace in ctx added. It doesn't modify the map that it's
	// given.
	traceFunc = func(ctx context.Context, metadata message.Metadata) message.Metadata
)

var _ traceFunc = withTrace
