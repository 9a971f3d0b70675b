package inbound

import (
	"context"
	"errors"
)

// Packages kafkamessage and amqpmessage do not import the root, so that their versions stay independent. This file has the contexts that they
// agree on.

// isRevoked reports whether ctx has ended because another consumer owns the message now.
func isRevoked(ctx context.Context) bool {
	var cause interface{ Revoked() bool }
	return errors.As(context.Cause(ctx), &cause) && cause.Revoked()
}

// positionOf returns the metadata that lets a dead letter keep the key and the position of its record.
func positionOf(ctx context.Context) map[string]string {
	position, _ := ctx.Value("idempotency.position").(map[string]string)
	return position
}

// KeepOnNack asks a subscriber that drops nacked messages to keep this one, because its handler has not failed.
func KeepOnNack(ctx context.Context) {
	if keep, ok := ctx.Value(struct{ IdempotencyKeep bool }{}).(func()); ok {
		keep()
	}
}

// IsOrderedByKey reports whether the message comes from a subscriber that delivers several at once if their ordering keys differ.
func IsOrderedByKey(ctx context.Context) bool {
	return ctx.Value(struct{ IdempotencySlot bool }{}) != nil
}
