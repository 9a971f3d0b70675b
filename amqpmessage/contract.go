package amqpmessage

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// This file has what the package and the middleware agree on. Their modules do not import each other, so it repeats the declarations of
// the middleware's package internal/contract, which explains them. Never change one.

type (
	slotKey      = struct{ IdempotencySlot bool }
	batchSlotKey = struct{ IdempotencyBatchSlot bool }
	lineKey      = struct{ IdempotencyLine bool }
	keepKey      = struct{ IdempotencyKeep bool }
	lostKey      = struct{ IdempotencyLost bool }
	orderKey     = struct{ IdempotencyOrder bool }
	capacityKey  = struct{ IdempotencyCapacity bool }
	mistakeKey   = struct{ IdempotencyMistake bool }
	competesKey  = struct{ IdempotencyCompetes bool }

	slotFunc     = func(isNeeded bool)
	keepFunc     = func()
	lostFunc     = func() bool
	capacityFunc = func(owner message.Subscriber, n int)
	mistakeFunc  = func(line string) string
	orderedLine  = interface {
		Invite(msg *message.Message, token any)
		Token() any
		Postpone()
		Length() int
	}
)

var (
	_ orderedLine = (*handover)(nil)
	_ lostFunc    = new(consumer).isLost
)

// announceCapacity lets retries share the n messages that the handlers of all subscriptions with this owner get at once.
func announceCapacity(ctx context.Context, owner message.Subscriber, n int) {
	if announce, ok := ctx.Value(capacityKey{}).(capacityFunc); ok && n > 1 {
		announce(owner, n)
	}
}
