package shards

import (
	"context"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/contract"
)

// messageSlot is a message's share of a parallel subscriber's concurrency limit. Releasing it while
// a shard is down lets the subscriber carry on with messages for other shards. The methods of the
// zero value do nothing.
type messageSlot struct {
	setNeeded contract.SlotFunc
}

// slotFrom returns the slot that a parallel subscriber has put in the message's context, or the
// zero value if there's none that may be released.
func slotFrom(ctx context.Context) messageSlot {
	setNeeded, hasSlot := ctx.Value(contract.SlotKey{}).(contract.SlotFunc)

	// A handler that's called from another handler has to keep the slot. Otherwise, the next
	// message could take it and then wait for the outer handler's locks, and the outer handler
	// would never get its slot back.
	_, err := idempotency.TxFromContext[any](ctx)
	isNested := err == nil

	if !hasSlot || isNested {
		return messageSlot{}
	}
	return messageSlot{setNeeded: setNeeded}
}

func (s messageSlot) canRelease() bool {
	return s.setNeeded != nil
}

// release lets the subscriber give the slot to another message.
func (s messageSlot) release() {
	if s.canRelease() {
		s.setNeeded(false)
	}
}

// acquire blocks until the message has a slot, or the subscriber takes the message back by
// canceling its context. It does nothing if the message already has its slot.
func (s messageSlot) acquire() {
	if s.canRelease() {
		s.setNeeded(true)
	}
}
