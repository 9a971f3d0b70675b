package inbound

import (
	"context"
	"errors"

	"github.com/watermill-idempotency/idempotency/internal/contract"
)

// isRevoked reports whether ctx has ended because another consumer owns the message now.
func isRevoked(ctx context.Context) bool {
	var cause contract.Revocation
	return errors.As(context.Cause(ctx), &cause) && cause.Revoked()
}

// ErrLost returns a message to its subscriber without counting as a failure of the handler.
var ErrLost = errors.New("the subscriber can no longer ack the message; the broker redelivers it")

// IsLost reports whether the subscriber can no longer ack the message. Unlike the end of Ctx, that interrupts no handler and no call.
func (a *Arrival) IsLost() bool {
	isLost, ok := a.Ctx.Value(contract.LostKey{}).(contract.LostFunc)
	// An in-memory broker may pass on the context of another arrival, and would redeliver its message forever.
	// A message that middleware has already acked would not be redelivered at all.
	return ok && isLost() && !a.IsAcked() && a.Ctx.Value(arrivalKey{}) == nil
}

// positionOf returns the metadata that lets a dead letter keep the key and the position of its record.
func positionOf(ctx context.Context) map[string]string {
	position, _ := ctx.Value(contract.PositionKey).(map[string]string)
	return position
}

// KeepOnNack asks a subscriber that drops nacked messages to keep this one, because its handler has not failed.
func KeepOnNack(ctx context.Context) {
	if keep, ok := ctx.Value(contract.KeepKey{}).(contract.KeepFunc); ok {
		keep()
	}
}

// Slot is the place of a message among those that its subscriber delivers at once. The methods of a nil Slot do nothing.
type Slot contract.SlotFunc

// SlotOf returns nil unless the message comes from kafkamessage.Parallel or amqpmessage.ParallelByKey.
func SlotOf(ctx context.Context) Slot {
	if slot, ok := ctx.Value(contract.BatchSlotKey{}).(contract.SlotFunc); ok {
		return slot
	}
	slot, _ := ctx.Value(contract.SlotKey{}).(contract.SlotFunc)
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

// Line returns nil unless the message comes from kafkamessage.Parallel or amqpmessage.ParallelByKey. The arrival may be nil.
func (a *Arrival) Line() contract.OrderedLine {
	if a == nil {
		return nil
	}
	line, _ := a.Ctx.Value(contract.LineKey{}).(contract.OrderedLine)
	return line
}
