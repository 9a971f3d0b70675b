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
	// taken has an element for each event and each reserved slot.
	taken         chan struct{}
	lastTaken     atomic.Pointer[time.Time]
	subscriptions atomic.Int64
}

// reserve keeps a slot unused for each subscription but the first, up to a quarter of all, until ctx ends. So the spare slot of a
// topic finds a connection in a pool that is sized for the limit.
func (s *slots) reserve(ctx context.Context) {
	others := s.subscriptions.Add(1) - 1
	defer s.subscriptions.Add(-1)
	if others > 0 && others <= int64(cap(s.taken)/4) {
		select {
		case s.taken <- struct{}{}:
			defer func() { <-s.taken }()
		case <-ctx.Done():
		}
	}
	<-ctx.Done()
}

func (s *slots) areStalled() bool {
	last := s.lastTaken.Load()
	return len(s.taken) == cap(s.taken) && last != nil && time.Since(*last) >= maxStall
}

// share is a partition's access to the slots. While other partitions stall them, it has a spare slot. So it goes on with one event
// at a time, as it would with watermill-kafka.
type share struct {
	slots *slots
	// held counts the partition's slots, without the spare.
	held atomic.Int32
	// hasSpare says that the spare is granted, whether it is in use or free.
	hasSpare atomic.Bool
	// spare has an element while the spare slot is free.
	spare chan struct{}
}

func newShare(s *slots) *share { return &share{slots: s, spare: make(chan struct{}, 1)} }

// take waits for a slot. It returns nil if ctx ends before.
func (s *share) take(ctx context.Context) (release func()) {
	select {
	case s.slots.taken <- struct{}{}:
		now := time.Now()
		s.slots.lastTaken.Store(&now)
		s.held.Add(1)
		return func() {
			<-s.slots.taken
			s.held.Add(-1)
		}
	case <-s.spare:
		return func() {
			s.hasSpare.Store(false)
			s.review()
		}
	case <-ctx.Done():
		return nil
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
