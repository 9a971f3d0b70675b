package amqpmessage

import (
	"context"
	"fmt"
	"time"

	amqp091 "github.com/rabbitmq/amqp091-go"

	"github.com/watermill-idempotency/idempotency/internal/contract"
)

const (
	// stallTimeout is how long a subscription goes without a delivery before it checks for a stall.
	stallTimeout = 5 * time.Second

	// stallLogInterval is the minimum time between log lines about a stall.
	stallLogInterval = time.Minute

	// extendedPrefetchPerSlot and extendedPrefetchBytes limit how much a consumer prefetches to get
	// past messages that are waiting for a shard. The byte limit is approximate.
	extendedPrefetchPerSlot = 100
	extendedPrefetchBytes   = 64 << 20
)

// handleStall is called when nothing has arrived on deliveries for a while. The queue may simply
// be empty, but RabbitMQ also stops sending once stuck messages have used up the prefetch count.
//
// If messages are waiting for an unavailable shard, prefetching more can reach those for healthy
// shards. Any other stall can only be logged.
func (s *subscription) handleStall(ctx context.Context, c *consumer, deliveries <-chan amqp091.Delivery) {
	if contract.IsPaused(ctx) {
		return
	}

	shardWaiters := int(s.shardWaiters.Load())
	if shardWaiters > 0 {
		extended := c.extendPrefetch()
		if extended {
			// Re-registering has closed the old deliveries channel. Drain it now, or newer messages
			// would overtake the ones left in it.
			for delivery := range deliveries {
				c.accept(delivery)
				s.dispatch(ctx, c, delivery)
			}
			return
		}
	}

	s.logIfStalled(c, shardWaiters)
}

// logIfStalled logs an error if a few ordering keys have used up the prefetch count while slots are
// idle.
func (s *subscription) logIfStalled(c *consumer, shardWaiters int) {
	if !c.isPrefetchExhausted() {
		return
	}

	// If there are enough ordering keys to fill every slot, the handler is merely slow.
	hasIdleSlots := s.delivering.activeKeys()-shardWaiters < s.concurrency
	if hasIdleSlots && time.Since(c.stallLoggedAt) > stallLogInterval {
		c.stallLoggedAt = time.Now()
		err := fmt.Errorf("messages with these keys have used up the prefetch limit of %d; "+
			"look for a message that hangs or keeps failing",
			c.fullPrefetch())
		s.logger.Error("A few ordering keys are blocking the whole queue", err, s.logFields)
	}
}

// extendPrefetch tries to raise the prefetch count above its usual value, and reports whether it
// did. It does so at most once per consumer.
func (c *consumer) extendPrefetch() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.extendedPrefetch > 0 || !canReregisterConsumer(c.sub.config) {
		return false
	}

	// Until the prefetch count is used up, a message may be in transit. Re-registering could then
	// put that message out of order.
	if len(c.unsettled) < c.fullPrefetch() {
		return false
	}

	limitByCount := extendedPrefetchPerSlot * c.sub.concurrency
	limitBySize := extendedPrefetchBytes / max(c.largestPayload, 1)
	extended := min(limitByCount, limitBySize)
	if extended <= c.fullPrefetch() {
		return false
	}

	c.extendedPrefetch = extended
	c.raisePrefetchLocked()
	return true
}

// isPrefetchExhausted reports whether unsettled messages have used up the full prefetch count.
func (c *consumer) isPrefetchExhausted() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	return len(c.unsettled) >= c.fullPrefetch()
}
