package amqpmessage

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Package parking uses these context keys. Their types are unnamed, because neither module imports the other.
type (
	// orderKey finds the key of a message, so that it is parked with the same one.
	orderKey = struct{ IdempotencyOrder bool }
	// capacityKey finds a function in the context of Subscribe.
	capacityKey = struct{ IdempotencyCapacity bool }
)

// announceCapacity lets retries share the n messages that the handlers of all subscriptions with this owner get at once.
func announceCapacity(ctx context.Context, owner message.Subscriber, n int) {
	if announce, ok := ctx.Value(capacityKey{}).(func(message.Subscriber, int)); ok && n > 1 {
		announce(owner, n)
	}
}
