package amqpmessage

import (
	"errors"
	"maps"
	"slices"
)

// stopReason says why a consumer is being stopped.
type stopReason int

const (
	// stopShutdown means that the subscription is ending while the consumer is still registered.
	stopShutdown stopReason = iota

	// stopInterrupted means that RabbitMQ has canceled the consumer or the channel has closed.
	stopInterrupted
)

// stop returns all unsettled messages to the queue in their original order, and closes the channel.
//
// Closing the channel is enough to return the messages, but a quorum queue counts that as a failed
// delivery, so stop nacks them first where it can. Errors along the way are ignored, since closing
// the channel returns whatever is left.
func (c *consumer) stop(reason stopReason) {
	c.isStopped.Store(true)

	c.mu.Lock()
	defer c.mu.Unlock()
	defer func() { _ = c.channel.Close() }()

	if c.shouldRequeueByNack(reason) {
		c.requeueUnsettledLocked(reason)
	}
}

// interruptionCause returns the error that interrupted the consumer. It blocks until the channel is
// closed, so call it after [consumer.stop].
func (c *consumer) interruptionCause() error {
	if err := <-c.closeErrors; err != nil {
		return err
	}

	return errors.New("RabbitMQ canceled the consumer; " +
		"check whether the queue was deleted or the consumer timeout expired; " +
		"if it was a timeout, raise it with a consumer-timeout policy, or in Consume.Arguments " +
		"if the queue has x-consumer-timeout, since timeouts can let a standby consumer process messages out of order " +
		"(see docs/guides/rabbitmq-existing.md#consumer-timeout)")
}

// shouldRequeueByNack reports whether nacking the messages is better than just closing the channel.
func (c *consumer) shouldRequeueByNack(reason stopReason) bool {
	if c.channel.IsClosed() || !mayBeQuorumQueue(c.sub.config, c.sub.queue) {
		return false
	}

	// The consumer has to unregister before it nacks. If it's still the single active consumer, a
	// standby would then get later messages before the unsettled ones are back. After a consumer
	// timeout, that can't be prevented: RabbitMQ 4.3 takes back only the oldest messages, and the
	// standby may be processing newer ones by the time this consumer has requeued the rest.
	if reason == stopShutdown && hasSingleActiveConsumer(c.sub.config) {
		return false
	}

	// Before RabbitMQ 4.3, a nack also counts as a failed delivery, and can reorder messages.
	return c.sub.connection.serverIsAtLeast(4, 3)
}

// requeueUnsettledLocked unregisters the consumer, so that its messages don't come straight back,
// and nacks them in their original order.
func (c *consumer) requeueUnsettledLocked(reason stopReason) {
	if err := c.unregisterLocked(); err != nil {
		return
	}

	// Include the deliveries that have arrived but were never read.
	for delivery := range c.deliveries {
		c.unsettled[delivery.DeliveryTag] = true
	}
	if len(c.unsettled) == 0 {
		return
	}

	lastUnsettled := slices.Max(slices.Collect(maps.Keys(c.unsettled)))

	var inTransit []uint64
	if reason == stopShutdown {
		inTransit = c.fetchInTransitLocked()
	}

	// The queue redelivers messages in the order they're returned.
	c.requeueUpToLocked(lastUnsettled)
	for _, tag := range inTransit {
		c.requeueUpToLocked(tag)
	}
}

// fetchInTransitLocked fetches the messages that may have been in transit when the consumer
// unregistered, and returns their delivery tags. RabbitMQ has put those messages at the front of
// the queue, so they'd overtake the unsettled ones unless they're requeued again behind them.
func (c *consumer) fetchInTransitLocked() []uint64 {
	maxInTransit := c.fullPrefetch() - len(c.unsettled)

	var tags []uint64
	for len(tags) < maxInTransit {
		delivery, ok, err := c.channel.Get(c.sub.queue, false /* autoAck */)
		if err != nil || !ok {
			break
		}
		tags = append(tags, delivery.DeliveryTag)
	}
	return tags
}

// requeueUpToLocked nacks all outstanding deliveries up to and including tag.
func (c *consumer) requeueUpToLocked(tag uint64) {
	_ = c.channel.Nack(tag, true /* multiple */, true /* requeue */)

	// A nack has no response, so force a round trip. If nacks piled up in the server, it could pass
	// them on to the queue in any order.
	_, _ = declarePassive(c.channel, c.sub.queue)
}
