package kafkamessage

import (
	"context"
	"sync/atomic"
	"time"
)

// maxStall is how long handlers may hold all slots before other partitions go on without one.
const maxStall = 3 * time.Second

// slots limits the events that the handlers of a subscriber have at once.
type slots struct {
	// taken has an element for each event in a shared slot, and for each reserved slot.
	taken chan struct{}
	// reserved has an element for each reserved slot that is free. A topic uses one at most, so a slow topic leaves some to others.
	reserved      chan struct{}
	lastTaken     atomic.Pointer[time.Time]
	subscriptions atomic.Int64
}

// reserve reserves a slot for a subscription until ctx ends. A single topic can still use three quarters of all.
func (s *slots) reserve(ctx context.Context) {
	others := s.subscriptions.Add(1) - 1
	defer s.subscriptions.Add(-1)
	var needed, granted int
	if others > 0 && others <= int64(cap(s.taken)/4) {
		needed = 1
		// The first subscription needed no slot while it was alone.
		if others == 1 {
			needed = 2
		}
	}
	for granted < needed && ctx.Err() == nil {
		select {
		case s.taken <- struct{}{}:
			s.reserved <- struct{}{}
			granted++
		case <-ctx.Done():
		}
	}
	<-ctx.Done()
	for range granted {
		<-s.reserved
		<-s.taken
	}
}

func (s *slots) areStalled() bool {
	last := s.lastTaken.Load()
	return len(s.taken) == cap(s.taken) && last != nil && time.Since(*last) >= maxStall
}

// share is a partition's access to the slots. While other partitions stall them, it has a spare slot. So it goes on with one event
// at a time, as it would with watermill-kafka.
type share struct {
	slots *slots
	// ticket is that of the partition's subscription.
	ticket chan struct{}
	// held counts the partition's slots, without the spare.
	held atomic.Int32
	// hasSpare says that the spare is granted, whether it is in use or free.
	hasSpare atomic.Bool
	// spare has an element while the spare slot is free.
	spare chan struct{}
}

func newShare(s *slots, ticket chan struct{}) *share {
	return &share{slots: s, ticket: ticket, spare: make(chan struct{}, 1)}
}

// take waits for a slot. It returns nil if ctx ends before.
func (s *share) take(ctx context.Context) (release func()) {
	// A shared slot comes first, so that the reserved one is still free when other topics hold all shared slots.
	select {
	case s.slots.taken <- struct{}{}:
		return s.holdShared()
	default:
	}
	// The event may take a reserved slot only once it has the topic's ticket.
	ticket, reserved := s.ticket, chan struct{}(nil)
	defer func() {
		if reserved != nil {
			<-s.ticket
		}
	}()
	for {
		select {
		case ticket <- struct{}{}:
			ticket, reserved = nil, s.slots.reserved
		case <-reserved:
			// The event keeps the ticket for as long as it has the slot.
			reserved = nil
			s.held.Add(1)
			return func() {
				s.slots.reserved <- struct{}{}
				<-s.ticket
				s.held.Add(-1)
			}
		case s.slots.taken <- struct{}{}:
			return s.holdShared()
		case <-s.spare:
			return func() {
				s.hasSpare.Store(false)
				s.review()
			}
		case <-ctx.Done():
			return nil
		}
	}
}

func (s *share) holdShared() (release func()) {
	now := time.Now()
	s.slots.lastTaken.Store(&now)
	s.held.Add(1)
	return func() {
		<-s.slots.taken
		s.held.Add(-1)
	}
}

// review grants or withdraws the spare slot.
func (s *share) review() {
	if s.held.Load() == 0 && s.slots.areStalled() {
		if !s.hasSpare.Swap(true) {
			s.spare <- struct{}{}
		}
		return
	}
	select {
	case <-s.spare:
		s.hasSpare.Store(false)
	default:
	}
}
