package kafkamessage

import (
	"context"
	"sync"
)

// lendersPerSlot bounds the messages that have lent their slot, for each one that handlers get at once.
const lendersPerSlot = 100

// slot is the place of a message among those that handlers have. A message lends it to others while it waits for its
// shard, or while its batch runs.
type slot struct {
	*assignment
	ctx context.Context //nolint:containedctx // ends with the message

	mu sync.Mutex
	// release is nil while the slot is lent, and after the end.
	release func()
	isLent  bool
}

// need lends the slot, or waits to get it back.
func (s *slot) need(isNeeded bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case isNeeded && s.isLent:
		s.events.lenders.Add(-1)
		s.release, s.isLent = s.share.take(s.ctx), false
	case !isNeeded && s.release != nil:
		s.release()
		s.release, s.isLent = nil, true
		s.events.lenders.Add(1)
		s.wake()
	}
}

// end gives up the slot for good. The message's context must have ended, because need may be waiting.
func (s *slot) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isLent {
		s.events.lenders.Add(-1)
	} else if s.release != nil {
		s.release()
	}
	s.release, s.isLent = nil, false
}
