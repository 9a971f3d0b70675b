package amqpmessage

import (
	"context"
	"fmt"
	"math"
	"strconv"
	"time"

	amqp091 "github.com/rabbitmq/amqp091-go"
)

const (
	// prefetchPerSlot is how many messages a consumer prefetches for each one that the handler can
	// process at once. A higher value keeps the handler busy when many messages share an ordering
	// key, and a lower one leaves more for the queue's other consumers.
	prefetchPerSlot = 4

	// defaultDeliveryLimit is the limit that RabbitMQ 4 gives a quorum queue unless it sets its
	// own.
	defaultDeliveryLimit = 20

	// noDeliveryLimit is the default before RabbitMQ 4.
	noDeliveryLimit = -1

	// defaultStandbyPause is how long a standby waits before it registers, and so how long a single
	// active consumer has to finish its probe.
	defaultStandbyPause = time.Second

	// takeoverPollInterval is how often a consumer checks whether the one it took over from is
	// done.
	takeoverPollInterval = 100 * time.Millisecond
)

// start registers the consumer with a prefetch count that's safe for the queue's current state.
//
// A quorum queue counts a crash as a failed delivery of every prefetched message, and drops
// messages that reach its delivery limit. To keep a crash loop from dropping them all, a consumer
// that may receive a backlog starts with a prefetch count of one. It raises the count once it sees
// a message that isn't near the limit.
//
// Staying at one is a last resort. The queue redelivers messages in the order they were returned,
// so a message that goes back alone ends up behind the others.
func (c *consumer) start() error {
	if !c.needsCrashProtection() {
		return c.register(c.fullPrefetch())
	}

	startedAt := time.Now()
	queue, err := c.connection.inspectQueue(c.queue)
	if err != nil {
		// Consuming may still work, so go on without crash protection. If the connection or the
		// queue is gone, register reports it.
		return c.register(c.fullPrefetch())
	}

	hasBacklog := queue.Messages != 0
	isStandby := queue.Consumers > 0 && hasSingleActiveConsumer(c.config)
	isCompeting := queue.Consumers > 0 && !isStandby

	switch {
	case hasBacklog && isStandby:
		// The active consumer may be probing. Give it time to re-register, or this one would take
		// over in the gap.
		sleep(c.closing, c.standbyPause)
		return c.register(c.fullPrefetch())

	case hasBacklog:
		c.probeStartedAt = startedAt
		return c.probe()

	case isCompeting:
		// The queue looks empty, but another consumer may have prefetched a backlog that will come
		// here if it crashes.
		return c.register(1)

	default:
		return c.register(c.fullPrefetch())
	}
}

// needsCrashProtection reports whether it's worth risking the order of messages to keep them from
// reaching a delivery limit.
func (c *consumer) needsCrashProtection() bool {
	// Users choose a single active consumer because they need ordering, and with a dead-letter
	// exchange, messages that reach the limit aren't lost.
	prefersOrder := hasSingleActiveConsumer(c.config) && hasDeadLetterExchange(c.config)

	return mayBeQuorumQueue(c.config, c.queue) && c.deliveryLimit() >= 0 && !prefersOrder
}

// fullPrefetch returns the prefetch count to use when the consumer isn't limited to one message.
// AMQP sends the count as a 16-bit number.
func (c *consumer) fullPrefetch() int {
	prefetch := max(prefetchPerSlot*c.concurrency, c.extendedPrefetch)
	return min(prefetch, math.MaxUint16)
}

// probe fetches the first message of a backlog and accepts it, which raises the prefetch count if
// that's safe. This happens before Subscribe returns, because a service that stopped right after
// starting would otherwise return that message alone and put it out of order.
func (c *consumer) probe() error {
	if err := c.register(1); err != nil {
		return err
	}

	select {
	case delivery, ok := <-c.deliveries:
		if !ok {
			// The subscription will notice the interruption and resubscribe.
			return nil
		}

		c.probed = &delivery
		if !c.isPreviousConsumerBusy() {
			c.accept(delivery)
		}
	case <-time.After(c.standbyPause):
		// Another consumer may have taken the backlog. The prefetch count stays at one until a
		// message arrives.
	}
	return nil
}

// finishProbe accepts c.probed if probe couldn't, because the previous consumer was still busy. It
// runs before anything is dispatched, so it can read c.unsettled without the lock.
func (c *consumer) finishProbe(ctx context.Context) {
	if len(c.unsettled) == 0 {
		c.awaitPreviousConsumer(ctx)
		c.accept(*c.probed)
	}
}

// awaitPreviousConsumer waits until c can process messages without overtaking the consumer that it
// took over from, if there is one.
func (c *consumer) awaitPreviousConsumer(ctx context.Context) {
	for !c.channel.IsClosed() && c.isPreviousConsumerBusy() {
		if !sleep(ctx, takeoverPollInterval) {
			return
		}
	}
}

// isPreviousConsumerBusy reports whether c has become the single active consumer while the previous
// one still has a message. That happens when two instances start at the same instant: both probe,
// and the second takes over when the first re-registers.
func (c *consumer) isPreviousConsumerBusy() bool {
	if !hasSingleActiveConsumer(c.config) || c.probeStartedAt.IsZero() {
		return false
	}

	queue, err := c.connection.inspectQueue(c.queue)
	if err != nil {
		// Risk overtaking the previous consumer, since a lasting error would otherwise block the
		// queue forever.
		return false
	}

	// A quorum queue doesn't count standbys, but it does count the previous consumer until that
	// consumer has settled its message.
	return queue.Consumers > 1
}

// raisePrefetchIfSafeLocked decides, based on a delivery that has just arrived, whether to stop
// fetching one message at a time.
func (c *consumer) raisePrefetchIfSafeLocked(delivery amqp091.Delivery) {
	if c.isNearDeliveryLimit(delivery) {
		c.logNearLimitOnce.Do(func() {
			err := fmt.Errorf("a message had %d failed deliveries; find out why the service stops",
				failedDeliveries(delivery))
			c.logger.Error("Fetching one message at a time, so that the others do not reach the delivery limit; "+
				"another crash changes their order", err, c.logFields)
		})
		return
	}

	// If there's a standby, re-registering would make it the active consumer and let it overtake
	// this delivery. The prefetch count is then raised when the delivery is settled instead.
	if !c.mayHaveStandby() {
		c.raisePrefetchLocked()
	}
}

// mayHaveStandby reports whether a standby that started after c's probe could have finished its
// pause and registered by now, allowing a 10% margin.
func (c *consumer) mayHaveStandby() bool {
	return hasSingleActiveConsumer(c.config) && time.Since(c.probeStartedAt) >= c.standbyPause*9/10
}

// raisePrefetchLocked re-registers the consumer with the full prefetch count, since RabbitMQ can't
// change the count of an existing registration. The consumer tag stays the same, so the new
// registration inherits the unsettled messages.
//
// Errors are ignored because they also close the channel, which the subscription logs and recovers
// from.
func (c *consumer) raisePrefetchLocked() {
	if err := c.unregisterLocked(); err != nil {
		return
	}
	_ = c.register(c.fullPrefetch())
}

// isNearDeliveryLimit reports whether a message has used up at least half of its deliveries.
func (c *consumer) isNearDeliveryLimit(delivery amqp091.Delivery) bool {
	return 2*failedDeliveries(delivery) >= max(1, c.deliveryLimit())
}

// deliveryLimit returns the queue's delivery limit, which is negative if there isn't one. Clients
// can't see policies, so it assumes the server's default unless the queue's arguments set a limit.
func (c *consumer) deliveryLimit() int64 {
	// Going through a string covers every numeric type that the argument can have.
	argument := formatValue(c.config.Queue.Arguments["x-delivery-limit"])
	if limit, err := strconv.ParseInt(argument, 10, 64); err == nil {
		return limit
	}

	if c.connection.serverIsAtLeast(4, 0) {
		return defaultDeliveryLimit
	}
	return noDeliveryLimit
}
