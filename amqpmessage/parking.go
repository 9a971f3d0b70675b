package amqpmessage

import "context"

// Package parking uses these context keys. Their types are unnamed, because neither module imports the other.
type (
	// orderKey finds the key of a message, so that it is parked with the same one.
	orderKey = struct{ IdempotencyOrder bool }
	// parallelKey finds a func() in the context of Subscribe.
	parallelKey = struct{ IdempotencyParallel bool }
)

// announceParallel lets retries run beside other messages if the handler gets several at once anyway.
func announceParallel(ctx context.Context, n int) {
	if announce, ok := ctx.Value(parallelKey{}).(func()); ok && n > 1 {
		announce()
	}
}
