package amqpmessage

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/contract"
)

const (
	// slotsPerReservation limits the slots that a handler leaves to the others to a quarter.
	slotsPerReservation = 4

	// starvationTimeout is how long a handler without a slot waits for a stalled pool.
	starvationTimeout = 3 * time.Second
)

// slotPool is a concurrency limit that handlers of [NewPubSub] share. With a plain semaphore, one
// slow handler could starve the others, so it has three more rules:
//
//   - The waiting handlers take turns, however many messages each of them has.
//   - A handler leaves a slot for each of the others, up to a quarter of the pool.
//   - While the pool is stalled, a handler without a slot gets one beyond the limit.
type slotPool struct {
	// Handlers of other brokers may use the limit too.
	limit *contract.Limit

	shares atomic.Int64
}

// slotPoolKey finds the [slotPool] in a [contract.Limit].
type slotPoolKey struct{}

// slotShare is one subscription's handle on a [slotPool].
type slotShare struct {
	pool  *slotPool
	inUse atomic.Int64

	// turn is held by the one message that may wait for the pool. It's a channel of capacity 1 so
	// that it can be locked in a select.
	turn chan struct{}

	// released tells that message that inUse has dropped.
	released chan struct{}

	// starvedAt is when the subscription had no slot and found none free, and takenThen is the limit's
	// Taken at that time. Both are guarded by turn.
	starvedAt time.Time
	takenThen int64
}

// joinSlotPool adds a subscription to limit's pool. It must call leave when it ends.
func joinSlotPool(limit *contract.Limit) *slotShare {
	shared, _ := limit.Shared.LoadOrStore(slotPoolKey{}, &slotPool{limit: limit})
	pool := shared.(*slotPool) //nolint:forcetypeassert // Nothing else has this key.

	pool.shares.Add(1)
	return &slotShare{pool: pool, turn: make(chan struct{}, 1), released: make(chan struct{}, 1)}
}

func (s *slotShare) leave() {
	s.pool.shares.Add(-1)
}

// acquire waits for a slot and returns the function that releases it. It returns nil if ctx is
// canceled first.
func (s *slotShare) acquire(ctx context.Context) (release func()) {
	select {
	case s.turn <- struct{}{}:
		defer func() { <-s.turn }()
	case <-ctx.Done():
		return nil
	}

	for {
		inUse := s.inUse.Load()

		// A nil channel is never ready.
		var slots chan<- struct{}
		if inUse < s.pool.maxPerShare() {
			slots = s.pool.limit.Slots
		}

		select {
		case slots <- struct{}{}:
			return s.useSlot()
		default:
		}

		var mayBeStalled <-chan time.Time
		if inUse == 0 {
			remaining := s.timeUntilStalled()
			if remaining <= 0 {
				s.inUse.Add(1)
				return s.endUse
			}
			mayBeStalled = time.After(remaining)
		}

		select {
		case slots <- struct{}{}:
			return s.useSlot()
		case <-s.released:
		case <-mayBeStalled:
		case <-ctx.Done():
			return nil
		}
	}
}

// useSlot records that the caller has just taken one of the pool's slots.
func (s *slotShare) useSlot() (release func()) {
	s.pool.limit.Taken.Add(1)
	s.inUse.Add(1)

	return func() {
		<-s.pool.limit.Slots
		s.endUse()
	}
}

func (s *slotShare) endUse() {
	s.inUse.Add(-1)

	select {
	case s.released <- struct{}{}:
	default:
	}
}

// maxPerShare returns how many slots one subscription may have.
func (p *slotPool) maxPerShare() int64 {
	size := int64(cap(p.limit.Slots))
	return size - min(p.shares.Load()-1, size/slotsPerReservation)
}

// timeUntilStalled is called when the subscription has no slot and finds none free. The wait starts
// over whenever someone else has taken a slot.
func (s *slotShare) timeUntilStalled() time.Duration {
	taken := s.pool.limit.Taken.Load()
	if s.starvedAt.IsZero() || taken != s.takenThen {
		s.starvedAt, s.takenThen = time.Now(), taken
	}
	return starvationTimeout - time.Since(s.starvedAt)
}
