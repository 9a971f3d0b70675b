package parking

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// capacities has the capacity of each subscriber that announces one, because it may count for several handlers.
var capacities shared[message.Subscriber, *capacity]

// capacity bounds the attempts that run at once, for the broker's messages and retries together. So retries need no further
// connections, and a handler that gets one message at a time never runs beside a retry.
//
// A permit lasts for one attempt. Messages that are held for a full table would otherwise stop the retries that make room.
type capacity struct {
	// announced is the number of messages that the subscriber delivers at once, or 0 if it does not say.
	announced int

	mu sync.Mutex
	// size is never less than the most messages that the subscriber has had open at once, so those only wait for retries.
	size int
	open []openMessage
	// shares counts the subscriptions, and running their permits.
	shares, running int
	waiting         []*permit
}

type openMessage struct{ acked, nacked, ended <-chan struct{} }

// share is the part of a capacity that one subscription uses.
type share struct {
	*capacity
	// permits includes retries.
	permits, retries int
	leave            func()
}

type permit struct {
	share   *share
	isRetry bool
	granted chan struct{}
}

// newShare joins the capacity that owner has announced. If owner is nil, the share has a capacity of its own.
func newShare(owner message.Subscriber, announced int) *share {
	c := &capacity{announced: announced, size: max(announced, 1)}
	leave := func() bool { return true }
	if owner != nil {
		c, leave = capacities.join(owner, func() *capacity { return c })
	}
	c.change(func() { c.shares++ })
	return &share{capacity: c, leave: func() { c.change(func() { c.shares-- }); leave() }}
}

// noteOpen counts a message of the broker until it is settled.
func (c *capacity) noteOpen(msg *message.Message) {
	c.change(func() {
		// A batch handler has hundreds of open messages, so they are only checked if the size might grow.
		if len(c.open) >= c.size {
			c.open = slices.DeleteFunc(c.open, func(m openMessage) bool {
				// A message that was not made by message.NewMessage has no channels.
				return m.acked == nil || wait.IsClosed(m.acked) || wait.IsClosed(m.nacked) || wait.IsClosed(m.ended)
			})
		}
		c.open = append(c.open, openMessage{msg.Acked(), msg.Nacked(), msg.Context().Done()})
		c.size = max(c.size, len(c.open))
	})
}

// atOnce returns how many messages the subscriber usually delivers at once.
func (c *capacity) atOnce() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return cmp.Or(c.announced, c.size)
}

// take waits for a permit. The caller must call done, even after an error.
func (s *share) take(ctx context.Context, isRetry bool) (done func(), err error) {
	p := &permit{s, isRetry, make(chan struct{})}
	s.change(func() { s.waiting = append(s.waiting, p) })
	select {
	case <-p.granted:
	case <-ctx.Done():
		err = ctx.Err()
	}
	return func() {
		s.change(func() {
			if i := slices.Index(s.waiting, p); i >= 0 {
				s.waiting = slices.Delete(s.waiting, i, i+1)
			} else {
				p.count(-1)
			}
		})
	}, err
}

// change runs do under the lock, and then grants the permits that fit, the oldest first.
func (c *capacity) change(do func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	do()
	// A handler with retries leaves one permit to each other handler, up to a quarter in all, as the subscribers do with slow topics.
	reserved := min(c.shares-1, max(1, c.size/4))
	c.waiting = slices.DeleteFunc(c.waiting, func(p *permit) bool {
		fits := c.running < c.size && (p.share.retries == 0 || p.share.permits < c.size-reserved)
		if fits {
			p.count(1)
			close(p.granted)
		}
		return fits
	})
}

func (p *permit) count(change int) {
	p.share.running += change
	p.share.permits += change
	if p.isRetry {
		p.share.retries += change
	}
}
