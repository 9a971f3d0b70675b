package parking

import (
	"context"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// reservedPermitsDivisor caps the permits that a retrying handler leaves to other handlers at a
// quarter of the capacity.
const reservedPermitsDivisor = 4

// capacities holds the capacity of each broker subscriber that announces a concurrency limit. It's
// global because the limit can span several handlers, which may each wrap the subscriber
// separately.
var capacities registry[message.Subscriber, *capacity]

// capacity is a semaphore that makes retries and the broker's messages share the concurrency limit
// of the broker's subscriber. As a result, parking needs no extra database connections, and a
// handler that normally gets one message at a time never runs concurrently with a retry.
//
// A permit covers one attempt rather than a whole delivery. Otherwise, messages that are held
// because the table is full would block the very retries that make room.
type capacity struct {
	// announced is the number of messages that the subscriber says it delivers at once, or 0 if it
	// doesn't say.
	announced int

	// mu guards the fields below, and the counters of every share.
	mu sync.Mutex

	// size is the total number of permits. It grows to the most messages that the subscriber has
	// had in flight at once, so the broker's messages only ever wait for retries, and not for each
	// other.
	size int

	// inFlight holds the broker's messages that weren't yet settled when last checked.
	inFlight []inFlightMessage

	// shares is the number of subscriptions that use the capacity.
	shares int

	// running is the number of permits currently granted.
	running int

	// waiting holds the permits that haven't been granted yet, oldest first.
	waiting []*permit
}

// capacityShare is one subscription's handle on a [capacity].
type capacityShare struct {
	capacity *capacity

	// unregister drops the share's reference in [capacities]. It's nil if the capacity isn't
	// shared.
	unregister func() (wasLast bool)

	// permits is the number of permits that the subscription holds.
	permits int

	// retries is how many of those permits are held by retries.
	retries int
}

// attemptSource is where an attempt's message comes from.
type attemptSource int

const (
	fromBroker attemptSource = iota
	fromRetry
)

// permit is a request to run one attempt.
type permit struct {
	share  *capacityShare
	source attemptSource

	// granted is closed when the attempt may run.
	granted chan struct{}
}

// joinCapacity returns a share of the capacity that owner has announced. If owner is nil, the share
// gets a capacity to itself. The caller must call leave when the subscription ends.
func joinCapacity(owner message.Subscriber, announced int) *capacityShare {
	newCapacity := func() *capacity {
		return &capacity{announced: announced, size: max(announced, 1)}
	}

	share := &capacityShare{}
	if owner == nil {
		share.capacity = newCapacity()
	} else {
		share.capacity, share.unregister = capacities.join(owner, newCapacity)
	}

	share.capacity.addShares(1)
	return share
}

// acquire blocks until an attempt may run. The caller must call release when the attempt ends.
func (s *capacityShare) acquire(ctx context.Context, source attemptSource) (release func(), err error) {
	p := &permit{share: s, source: source, granted: make(chan struct{})}
	s.capacity.enqueue(p)

	release = func() {
		s.capacity.release(p)
	}

	select {
	case <-p.granted:
		return release, nil
	case <-ctx.Done():
		release()
		return nil, ctx.Err()
	}
}

// leave removes the subscription from the capacity.
func (s *capacityShare) leave() {
	s.capacity.addShares(-1)

	if s.unregister != nil {
		s.unregister()
	}
}

// concurrency returns how many messages the subscriber normally delivers at once.
func (c *capacity) concurrency() int {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.announced != 0 {
		return c.announced
	}
	return c.size
}

// observe counts a message from the broker as in flight, and grows the capacity if the subscriber
// has never had this many in flight before.
func (c *capacity) observe(msg *message.Message) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// A batch handler has hundreds of messages in flight, so only scan them if the size could grow.
	if len(c.inFlight) >= c.size {
		c.inFlight = slices.DeleteFunc(c.inFlight, inFlightMessage.isSettled)
	}

	c.inFlight = append(c.inFlight, inFlightMessage{
		acked:    msg.Acked(),
		nacked:   msg.Nacked(),
		canceled: msg.Context().Done(),
	})
	c.size = max(c.size, len(c.inFlight))
	c.grantLocked()
}

func (c *capacity) addShares(delta int) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.shares += delta
	c.grantLocked()
}

func (c *capacity) enqueue(p *permit) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.waiting = append(c.waiting, p)
	c.grantLocked()
}

// release gives a permit back, or withdraws the request if it's still waiting.
func (c *capacity) release(p *permit) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if i := slices.Index(c.waiting, p); i >= 0 {
		c.waiting = slices.Delete(c.waiting, i, i+1)
	} else {
		c.countLocked(p, -1)
	}
	c.grantLocked()
}

// grantLocked grants every waiting permit that there's room for, oldest first. It must be called
// after each change to the capacity.
func (c *capacity) grantLocked() {
	stillWaiting := c.waiting[:0]
	for _, p := range c.waiting {
		if c.hasRoomLocked(p.share) {
			c.countLocked(p, 1)
			close(p.granted)
		} else {
			stillWaiting = append(stillWaiting, p)
		}
	}

	// Let the granted permits be garbage collected.
	clear(c.waiting[len(stillWaiting):])
	c.waiting = stillWaiting
}

// hasRoomLocked reports whether share may have another permit.
func (c *capacity) hasRoomLocked(share *capacityShare) bool {
	if c.running >= c.size {
		return false
	}
	if share.retries == 0 {
		return true
	}

	// A handler that's running retries leaves one permit for each other handler, up to a cap. The
	// parallel subscribers treat a slow topic the same way.
	maxReserved := max(1, c.size/reservedPermitsDivisor)
	reserved := min(c.shares-1, maxReserved)
	return share.permits < c.size-reserved
}

// countLocked adds delta to every counter that includes p.
func (c *capacity) countLocked(p *permit, delta int) {
	c.running += delta
	p.share.permits += delta
	if p.source == fromRetry {
		p.share.retries += delta
	}
}

// inFlightMessage holds the channels that signal the end of a message's delivery.
type inFlightMessage struct {
	acked    <-chan struct{}
	nacked   <-chan struct{}
	canceled <-chan struct{}
}

func (m inFlightMessage) isSettled() bool {
	// A message that wasn't created by message.NewMessage has no channels, and would otherwise stay
	// in flight forever.
	if m.acked == nil {
		return true
	}
	return wait.IsClosed(m.acked) || wait.IsClosed(m.nacked) || wait.IsClosed(m.canceled)
}
