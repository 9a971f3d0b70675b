package kafkamessage

import "github.com/ThreeDotsLabs/watermill/message"

// This file has what the package and the middleware agree on. Their modules do not import each other, so it repeats the declarations of
// the middleware's package internal/contract, which explains them. Never change one.

const positionKey = "idempotency.position"

type (
	slotKey     = struct{ IdempotencySlot bool }
	lineKey     = struct{ IdempotencyLine bool }
	lostKey     = struct{ IdempotencyLost bool }
	kafkaKey    = struct{ IdempotencyKafka bool }
	capacityKey = struct{ IdempotencyCapacity bool }
	mistakeKey  = struct{ IdempotencyMistake bool }
	competesKey = struct{ IdempotencyCompetes bool }

	slotFunc     = func(isNeeded bool)
	lostFunc     = func() bool
	capacityFunc = func(owner message.Subscriber, n int)
	mistakeFunc  = func(line string) string
	orderedLine  = interface {
		Invite(msg *message.Message, token any)
		Token() any
		Postpone()
		Length() int
	}
	revocation = interface{ Revoked() bool }
)

var (
	_ orderedLine = (*handover)(nil)
	_ revocation  = revokedError{}
	_ slotFunc    = new(slot).need
	_ lostFunc    = new(assignment).isLost
)
