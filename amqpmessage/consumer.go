package amqpmessage

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	amqp091 "github.com/rabbitmq/amqp091-go"
)

const (
	// readAhead is how many messages a subscription holds for each one that it gives to the handler at once. With more, the handler
	// seldom waits although several messages have the same key. With fewer, more are left for other consumers of the queue.
	readAhead = 4
	// stretchedBytes is about how much a consumer fetches to get past messages that wait for their shard.
	stretchedBytes = 64 << 20
	// defaultDeliveryLimit is that of RabbitMQ 4.
	defaultDeliveryLimit = 20
	// standbyPause lets a single active consumer that has just started widen before a standby can take its place.
	standbyPause = time.Second
)

// consumer is a channel with a single consumer. It decides how many messages to fetch, and how to return them.
//
// A quorum queue counts a crash against every fetched message, and drops those with too many. So a consumer that may get a backlog
// starts narrow, with one message, and widens unless that message is in danger.
//
// The queue redelivers messages in the order in which they came back. So their order survives only if all come back together, and
// staying narrow is the last resort.
type consumer struct {
	*subscription
	channel *amqp091.Channel
	closed  chan *amqp091.Error
	warning sync.Once
	// isReleased is set before the held messages go back to the queue.
	isReleased atomic.Bool
	// logSuspects explains why the consumer is slow for a while.
	logSuspects sync.Once
	// ackErrors keeps a lost connection from logging a line for each message.
	ackErrors repeats
	// narrowed is zero if the consumer started wide.
	narrowed time.Time
	// first is the delivery that probe has received.
	first *amqp091.Delivery

	// mu guards the fields below, and calls on the channel that wait for an answer.
	mu         sync.Mutex
	deliveries <-chan amqp091.Delivery
	prefetch   int
	// held has the tags of the deliveries that are not settled.
	held map[uint64]bool
	// largest is the size of the largest payload so far.
	largest int
	// stretched replaces the usual window, unless it is 0.
	stretched int
}

func (s *subscription) consume() (*consumer, error) {
	channel, err := s.connection.channel()
	if err != nil {
		return nil, err
	}
	c := &consumer{subscription: s, channel: channel, closed: channel.NotifyClose(make(chan *amqp091.Error, 1)), held: map[uint64]bool{}}
	if err = s.declare(channel, s.topic, s.queue); err == nil {
		err = c.start()
	}
	if err != nil {
		_ = channel.Close()
		return nil, err
	}
	return c, nil
}

func (c *consumer) start() error {
	// A single active consumer is there for the order, and with a dead-letter exchange it loses nothing.
	prefersOrder := c.isSingleActive() && hasDeadLetterExchange(c.config)
	if c.mayBeQuorum() && c.deliveryLimit() >= 0 && !prefersOrder {
		now := time.Now()
		switch queue := c.connection.inspect(c.queue); {
		// Another consumer may hold a backlog, which comes back if it crashes.
		case queue.Messages == 0 && queue.Consumers > 0 && !c.isSingleActive():
			return c.fetch(1)
		case queue.Messages == 0:
		case c.isSingleActive() && queue.Consumers > 0:
			pause(c.closing, c.standbyPause)
		default:
			c.narrowed = now
			return c.probe()
		}
	}
	return c.fetch(c.window())
}

// probe fetches one message and widens before Subscribe returns. If the service stopped in between, that message would lose its place.
func (c *consumer) probe() error {
	if err := c.fetch(1); err != nil {
		return err
	}
	select {
	case delivery, isOpen := <-c.deliveries:
		if !isOpen {
			break
		}
		c.first = &delivery
		if !c.isEarly() {
			c.hold(delivery)
		}
	case <-time.After(c.standbyPause):
	}
	return nil
}

func (c *consumer) fetch(prefetch int) error {
	if err := c.channel.Qos(prefetch, 0, false); err != nil {
		return err
	}
	settings := c.config.Consume
	deliveries, err := c.channel.Consume(c.queue, c.tag(), false, settings.Exclusive, settings.NoLocal, false, settings.Arguments)
	if err == nil {
		c.deliveries, c.prefetch = deliveries, prefetch
	}
	return err
}

// source returns the deliveries. Widening closes and replaces them.
func (c *consumer) source() <-chan amqp091.Delivery {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.deliveries
}

// isEarly reports whether a single active consumer has taken over from one that started in the same instant and has widened.
// A quorum queue counts no standbys, but it counts the other consumer until that has settled its message.
func (c *consumer) isEarly() bool {
	return c.isSingleActive() && !c.narrowed.IsZero() && c.connection.inspect(c.queue).Consumers > 1
}

func (c *consumer) waitWhileEarly(ctx context.Context) {
	for !c.channel.IsClosed() && c.isEarly() {
		if !pause(ctx, resendPause) {
			return
		}
	}
}

// hold records a delivery, and widens if that is safe.
func (c *consumer) hold(delivery amqp091.Delivery) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.held[delivery.DeliveryTag] = true
	c.largest = max(c.largest, len(delivery.Body))
	switch {
	case c.prefetch > 1:
	case c.isInDanger(delivery):
		c.warning.Do(func() {
			c.logger.Error("Fetching one message at a time, so that the others do not reach the delivery limit; another crash changes their order",
				fmt.Errorf("a message had %d failed deliveries; find out why the service stops", failures(delivery)), c.fields)
		})
	case !c.isSingleActive() || time.Since(c.narrowed) < c.standbyPause*9/10:
		c.widen()
	}
}

// widen replaces the consumer, because a prefetch count cannot change. With the same tag, the new one takes over the held message.
// An error closes the channel, and the subscription logs that.
func (c *consumer) widen() {
	if c.channel.Cancel(c.tag(), false) == nil {
		_ = c.fetch(c.window())
	}
}

// stretch widens a full window once, and reports whether it did. With room in the window, a message on its way could lose its place.
func (c *consumer) stretch() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	// Replacing the consumer would let another one in, delete the queue or rewind the stream.
	queue, consume := c.config.Queue, c.config.Consume
	if c.isSingleActive() || consume.Exclusive || queue.AutoDelete || queue.Arguments["x-queue-type"] == "stream" ||
		consume.Arguments["x-stream-offset"] != nil {
		return false
	}
	wider := min(lendersPerSlot*c.n, stretchedBytes/max(c.largest, 1))
	if c.stretched > 0 || len(c.held) < c.window() || wider <= c.window() {
		return false
	}
	c.stretched = wider
	c.widen()
	return true
}

// settle acks a delivery or rejects it for good.
func (c *consumer) settle(delivery amqp091.Delivery, ack bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	// Widening makes a standby the active consumer, so it had to wait until the handler was done.
	if c.prefetch == 1 && !c.isInDanger(delivery) {
		c.widen()
	}
	delete(c.held, delivery.DeliveryTag)
	var err error
	if ack {
		err = delivery.Ack(false)
	} else {
		err = delivery.Nack(false, false)
	}
	if err != nil && c.ackErrors.admit(err) {
		c.logger.Info("Connection lost before the ack; RabbitMQ redelivers the message", c.fields.Add(watermill.LogFields{"error": err}))
	}
}

func (c *consumer) isFull() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.held) >= c.window()
}

// isLost reports whether the consumer can no longer ack its messages.
func (c *consumer) isLost() bool { return c.isReleased.Load() || c.channel.IsClosed() }

// release returns all held messages in their order. A closed channel does that as well, but counts as a failed delivery.
// A single active consumer has no choice, because a cancel would give later messages to the next one. Before RabbitMQ 4.3,
// a nack counts too, and may change the order. isActive is false if RabbitMQ has cancelled the consumer.
func (c *consumer) release(isActive bool) {
	c.isReleased.Store(true)
	c.mu.Lock()
	defer c.mu.Unlock()
	defer func() { _ = c.channel.Close() }()
	if c.channel.IsClosed() {
		return
	}
	if !c.mayBeQuorum() || isActive && c.isSingleActive() || !c.connection.isAtLeast(4, 3) || c.channel.Cancel(c.tag(), false) != nil {
		return
	}
	for delivery := range c.deliveries {
		c.held[delivery.DeliveryTag] = true
	}
	if len(c.held) == 0 {
		return
	}
	// Messages that were on their way during the cancel are now first in the queue. They must come back after the held ones.
	tags := []uint64{slices.Max(slices.Collect(maps.Keys(c.held)))}
	for isActive && len(c.held)+len(tags) <= c.window() {
		delivery, ok, _ := c.channel.Get(c.queue, false)
		if !ok {
			break
		}
		tags = append(tags, delivery.DeliveryTag)
	}
	for _, tag := range tags {
		_ = c.channel.Nack(tag, true, true)
		// The answer keeps nacks from piling up in the server, which would send them on in any order.
		_, _ = c.channel.QueueDeclarePassive(c.queue, false, false, false, false, nil)
	}
}

// tag identifies the consumer within its channel.
func (c *consumer) tag() string { return cmp.Or(c.config.Consume.Consumer, c.queue) }

func (c *consumer) window() int { return min(max(readAhead*c.n, c.stretched), math.MaxUint16) }

func (c *consumer) isSingleActive() bool {
	return c.config.Queue.Arguments["x-single-active-consumer"] == true
}

// mayBeQuorum reports whether the queue may be a quorum queue. The server chooses the type if the configuration has none.
func (c *consumer) mayBeQuorum() bool {
	queue, consume := c.config.Queue, c.config.Consume
	if kind, ok := queue.Arguments["x-queue-type"]; ok {
		return kind == "quorum"
	}
	// Replacing the consumer would harm other queues with these settings.
	return c.queue != "" && queue.Durable && !queue.AutoDelete && !c.isSingleActive() && !consume.Exclusive &&
		consume.Arguments["x-stream-offset"] == nil
}

// deliveryLimit is negative if the queue has none. Clients cannot see a limit that a policy sets.
func (c *consumer) deliveryLimit() int64 {
	if limit, err := strconv.ParseInt(text(c.config.Queue.Arguments["x-delivery-limit"]), 10, 64); err == nil {
		return limit
	}
	if !c.connection.isAtLeast(4, 0) {
		return -1
	}
	return defaultDeliveryLimit
}

// isInDanger reports whether the message has used up half of its deliveries.
func (c *consumer) isInDanger(delivery amqp091.Delivery) bool {
	return 2*failures(delivery) >= max(1, c.deliveryLimit())
}

// failures returns how many deliveries of the message have failed. It ignores the header on a first delivery, because a
// replayed dead letter may still have its old one.
func failures(delivery amqp091.Delivery) int64 {
	if count, ok := delivery.Headers["x-delivery-count"].(int64); ok && delivery.Redelivered {
		return count
	}
	return 0
}
