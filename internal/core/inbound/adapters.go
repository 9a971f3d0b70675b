package inbound

import (
	"context"
	"errors"

	"github.com/watermill-idempotency/idempotency/internal/contract"
)

// This file uses the features that the subscribers in kafkamessage and amqpmessage offer through a
// message's context. Package contract defines them, and with any other subscriber they're simply
// absent.

// ErrLost returns a message to its subscriber without counting as a handler failure.
var ErrLost = errors.New("the subscriber lost its partition or channel and can't ack the message; " +
	"the broker will redeliver the message")

// IsLost reports whether the subscriber can no longer ack the message, having lost its partition or
// channel. Unlike the cancellation of Ctx, this doesn't interrupt a handler or external call that
// is already running.
func (a *Arrival) IsLost() bool {
	isLost, ok := a.Ctx.Value(contract.LostKey{}).(contract.LostFunc)
	if !ok || !isLost() {
		return false
	}

	// A message that other middleware has already acked won't be redelivered, so it has to be
	// processed now.
	if a.IsAcked() {
		return false
	}

	// An in-memory broker may have passed on another arrival's context. It's then the other message
	// that is lost, and refusing this one would have it redelivered forever. Ctx was saved before
	// this arrival was added to the message's context, so any arrival in it is another message's.
	isOwnContext := a.Ctx.Value(arrivalKey{}) == nil
	return isOwnContext
}

// KeyQueue returns the subscriber's key queue for the message's ordering key. It returns nil unless
// the message comes from kafkamessage.Parallel or amqpmessage.ParallelByKey. a may be nil.
func (a *Arrival) KeyQueue() contract.OrderedLine {
	if a == nil {
		return nil
	}

	keyQueue, _ := a.Ctx.Value(contract.LineKey{}).(contract.OrderedLine)
	return keyQueue
}

// KeepOnNack asks a subscriber that drops nacked messages to keep this one, because its handler
// hasn't failed.
func KeepOnNack(ctx context.Context) {
	if keep, ok := ctx.Value(contract.KeepKey{}).(contract.KeepFunc); ok {
		keep()
	}
}

// nacksDroppedKey marks the context of a subscription that drops every nacked message. Package
// settings sets it, and [Arrival.IsDroppedOnNack] reads it. It can't be an argument, because only
// the wrapper next to the broker's subscriber can see its settings.
type nacksDroppedKey struct{}

// WithNacksDropped returns the context for a subscription that drops every nacked message.
func WithNacksDropped(ctx context.Context) context.Context {
	return context.WithValue(ctx, nacksDroppedKey{}, true)
}

// IsDroppedOnNack reports whether the broker is known to drop or dead-letter the message after a
// nack, whatever the reason for it.
func (a *Arrival) IsDroppedOnNack() bool {
	return a.Ctx.Value(nacksDroppedKey{}) != nil
}

// Slot is the unit of a subscriber's concurrency limit that a message occupies. The methods of a
// nil Slot do nothing.
type Slot contract.SlotFunc

// These are the arguments of a [contract.SlotFunc].
const (
	slotNeeded    = true
	slotNotNeeded = false
)

// SlotOf returns a message's slot, for a batch to lend out. It returns nil unless the message comes
// from kafkamessage.Parallel or amqpmessage.ParallelByKey.
func SlotOf(ctx context.Context) Slot {
	// amqpmessage has a separate function for batches, to tell their slots from those that package
	// shards lends.
	if slot, ok := ctx.Value(contract.BatchSlotKey{}).(contract.SlotFunc); ok {
		return slot
	}

	slot, _ := ctx.Value(contract.SlotKey{}).(contract.SlotFunc)
	return slot
}

// Lend lets the subscriber use the slot to deliver another message.
func (s Slot) Lend() {
	if s != nil {
		s(slotNotNeeded)
	}
}

// TakeBack undoes Lend by occupying the next slot that becomes free. It doesn't wait for that,
// because the messages that hold the slots may be waiting for this one, for example in middleware
// that limits concurrency.
func (s Slot) TakeBack() {
	if s != nil {
		go s(slotNeeded)
	}
}

// isRevoked reports whether ctx was canceled because another consumer now owns the message.
func isRevoked(ctx context.Context) bool {
	var cause contract.Revocation
	if !errors.As(context.Cause(ctx), &cause) {
		return false
	}
	return cause.Revoked()
}

// positionOf returns the key and position of a message's Kafka record as metadata, or nil if the
// subscriber doesn't provide them.
func positionOf(ctx context.Context) map[string]string {
	position, _ := ctx.Value(contract.PositionKey).(map[string]string)
	return position
}
