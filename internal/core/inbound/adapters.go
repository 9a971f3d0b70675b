package inbound

import (
	"context"
	"errors"

	"github.com/ThreeDotsLabs/watermill/message"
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

// Slot is the place of a message among those that its subscriber delivers at once. The methods of a nil Slot do nothing.
type Slot func(isNeeded bool)

// SlotOf returns nil unless the message comes from kafkamessage.Parallel or amqpmessage.ParallelByKey.
func SlotOf(ctx context.Context) Slot {
	// Subscribers without the first key do not distinguish the loans of batches from those of package shards.
	if slot, ok := ctx.Value(struct{ IdempotencyBatchSlot bool }{}).(func(bool)); ok {
		return slot
	}
	slot, _ := ctx.Value(struct{ IdempotencySlot bool }{}).(func(bool))
	return slot
}

// Lend lets the subscriber deliver another message.
func (s Slot) Lend() {
	if s != nil {
		s(false)
	}
}

// TakeBack takes the next free slot, so that the subscriber delivers no further message in it. It does not wait for that, because the
// messages that have the slots may be waiting for this one, as in middleware that limits concurrency.
func (s Slot) TakeBack() {
	if s != nil {
		go s(true)
	}
}

// Line is a subscriber's queue of the messages with one ordering key, as one delivery sees it.
type Line interface {
	// Invite lets the subscriber deliver the next message before this one is acked. It does nothing unless msg is the subscriber's own.
	Invite(msg *message.Message, token any)
	// Token returns what the previous message has passed to Invite. It returns nil only if all earlier messages are finished.
	Token() any
	// Postpone says that the following nack is not a failure. The subscriber delivers the message again in its turn, without the broker.
	Postpone()
	// Length returns how many messages of the ordering key the subscriber has.
	Length() int
}

// Line returns nil unless the message comes from kafkamessage.Parallel or amqpmessage.ParallelByKey. The arrival may be nil.
func (a *Arrival) Line() Line {
	if a == nil {
		return nil
	}
	line, _ := a.Ctx.Value(struct{ IdempotencyLine bool }{}).(Line)
	return line
}
