package otel

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// This file has what the package and the outbox agree on. It repeats the declarations of the middleware's package internal/contract,
// which explains them. Never change one.

type (
	traceKey  = struct{ IdempotencyTrace bool }
	traceFunc = func(ctx context.Context, metadata message.Metadata) message.Metadata
)

var _ traceFunc = withTrace
