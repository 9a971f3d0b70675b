package parking

import (
	"context"
	"math"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"
)

// capacities has the capacity of each subscriber that announces one, because it may count for several handlers.
var capacities shared[message.Subscriber, *capacity]

// capacity bounds the attempts that run at once, for the broker's messages and retries together. Its size is the number of messages
// that the subscriber announces, or has been seen to deliver at once. So retries need no further connections, and a handler that gets
// one message at a time never runs beside a retry.
//
// A turn lasts for one attempt. Messages that are held for a full table would otherwise stop the retries that make room.
type capacity struct {
	size atomic.Int64
	// free has an element for each turn that nobody has. Those who wait get them in their order.
	free chan struct{}
	// fromBroker counts the broker's messages that have a turn or wait for one.
	fromBroker atomic.Int64
}

func newCapacity(size int) *capacity {
	// Empty elements take no memory.
	c := &capacity{free: make(chan struct{}, math.MaxInt32)}
	c.growTo(int64(size))
	return c
}

// take waits for a turn. The caller must call done, even after an error.
func (c *capacity) take(ctx context.Context, isRetry bool) (done func(), err error) {
	leave := func() {}
	if !isRetry {
		leave = func() { c.fromBroker.Add(-1) }
		c.growTo(c.fromBroker.Add(1))
	}
	select {
	case <-c.free:
		return func() { leave(); c.free <- struct{}{} }, nil
	case <-ctx.Done():
		return leave, ctx.Err()
	}
}

func (c *capacity) growTo(want int64) {
	for size := c.size.Load(); size < want; size = c.size.Load() {
		if c.size.CompareAndSwap(size, size+1) {
			c.free <- struct{}{}
		}
	}
}
