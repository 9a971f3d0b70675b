package amqpmessage

import (
	"context"
	"sync"
)

// lendersPerSlot bounds the messages that have lent their slot, for each one that handlers get at once.
const lendersPerSlot = 100

// slot is the place of a message among those that handlers have. A message lends it to others while it waits for its
// shard, or while its batch runs.
type slot struct {
	// take waits for a slot. It returns nil once the message's context has ended.
	take func() (release func())
	// countLenders gets 1 when the slot is lent to wait for a shard, and -1 when that ends.
	countLenders func(change int64)

	mu sync.Mutex
	// release is nil while the slot is lent, and after the end.
	release func()
	isLent  bool
	// counted is what the loan has added to the lenders.
	counted int64
}

// offer returns a context in which the middleware finds the slot.
func (s *slot) offer(ctx context.Context) context.Context {
	counting := func(loans int64) slotFunc { return func(isNeeded bool) { s.need(isNeeded, loans) } }
	ctx = context.WithValue(ctx, slotKey{}, counting(1))
	// The loans of batches are not counted, because further messages would only wait for the same database.
	return context.WithValue(ctx, batchSlotKey{}, counting(0))
}

// need lends the slot, or waits to get it back.
func (s *slot) need(isNeeded bool, count int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case isNeeded && s.isLent:
		s.countLenders(-s.counted)
		s.release, s.isLent = s.take(), false
	case !isNeeded && s.release != nil:
		s.release()
		s.release, s.isLent, s.counted = nil, true, count
		s.countLenders(count)
	}
}

// end gives up the slot for good. The message's context must have ended, because need may be waiting.
func (s *slot) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isLent {
		s.countLenders(-s.counted)
	} else if s.release != nil {
		s.release()
	}
	s.release, s.isLent = nil, false
}
