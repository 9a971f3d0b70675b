package amqpmessage

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
)

const (
	// suspicious is after how many failed deliveries a message waits for other suspicious ones. One lost connection slows
	// nothing down.
	suspicious = 2
	// maxSuspectTime keeps a suspicious message that hangs from stopping the others.
	maxSuspectTime = 5 * time.Second
	// resendPause keeps a message that always fails from using a whole core.
	resendPause = 100 * time.Millisecond
	// reconnectPause is the time between two attempts to subscribe again.
	reconnectPause = time.Second
	// stalled is how long a few keys may stop a queue before that is logged.
	stalled = 5 * time.Second
)

// subscription gives the messages of a queue to a handler.
type subscription struct {
	*Subscriber
	topic, queue string
	fields       watermill.LogFields
	out          chan *message.Message
	// own is the slot that no other topic can take.
	own       chan struct{}
	rereading lanes
	handling  lanes
	// lenders counts the messages that have lent their slot while they wait for their shard.
	lenders atomic.Int64
	// decoding protects the marshaler and the key function from concurrent calls.
	decoding sync.Mutex
	// sample is the first decoded delivery that has a body. It is guarded by decoding.
	sample *amqp091.Delivery
	// waiting has the two newest deliveries with a body that arrived before the sample. It is guarded by decoding.
	waiting [2]*amqp091.Delivery
	// suspect is held while the handler has a message that may crash the service.
	suspect sync.Mutex
}

// run ends with the context. It subscribes again when RabbitMQ closes the channel or cancels the consumer.
func (s *subscription) run(ctx context.Context, c *consumer) {
	defer s.wait()
	for {
		s.receive(ctx, c)
		if ctx.Err() != nil {
			s.wait()
			c.release(true)
			return
		}
		c.release(false)
		err := errors.New("RabbitMQ has cancelled the consumer; see whether the queue was deleted or its consumer timeout has passed; " +
			"a timeout lets a standby change the order, so raise x-consumer-timeout in Consume.Arguments")
		if closed := <-c.closed; closed != nil {
			err = closed
		}
		if c = s.resubscribe(ctx, err); c == nil {
			return
		}
	}
}

// resubscribe returns nil if ctx ends before RabbitMQ accepts a consumer.
func (s *subscription) resubscribe(ctx context.Context, err error) (c *consumer) {
	began := time.Now()
	fields := func() watermill.LogFields {
		return s.fields.Add(watermill.LogFields{"after": time.Since(began).Round(time.Second).String()})
	}
	var logged repeats
	for err != nil {
		if logged.admit(err) {
			s.logger.Error("Subscription interrupted; subscribing again", err, fields())
		}
		if !pause(ctx, reconnectPause) {
			return nil
		}
		c, err = s.consume()
	}
	s.logger.Info("Subscription restored", fields())
	return c
}

func (s *subscription) wait() {
	s.rereading.Wait()
	s.handling.Wait()
}

// receive ends with the context or the consumer.
func (s *subscription) receive(ctx context.Context, c *consumer) {
	if c.first != nil {
		if len(c.held) == 0 {
			c.waitWhileEarly(ctx)
			c.hold(*c.first)
		}
		s.read(ctx, c, *c.first)
	}
	var logged time.Time
	var active <-chan amqp091.Delivery
	for {
		deliveries := c.source()
		select {
		case <-ctx.Done():
			return
		case delivery, isOpen := <-deliveries:
			if isOpen {
				if deliveries != active {
					active = deliveries
					c.waitWhileEarly(ctx)
				}
				c.hold(delivery)
				s.read(ctx, c, delivery)
			} else if deliveries == c.source() {
				return
			}
		case <-time.After(stalled):
			lenders := int(s.lenders.Load())
			if lenders > 0 && c.stretch() {
				for delivery := range deliveries {
					c.hold(delivery)
					s.read(ctx, c, delivery)
				}
			} else if c.isFull() && s.handling.keys()-lenders < s.n && time.Since(logged) > time.Minute {
				logged = time.Now()
				s.logger.Error("A few ordering keys stop the whole queue",
					fmt.Errorf("their messages fill the prefetch limit of %d; find the message that hangs or fails", c.window()), s.fields)
			}
		}
	}
}

// handle gives the message to the handler until it acks. Returning it to the queue would let later messages overtake it. After the
// channel has closed, RabbitMQ redelivers the message.
func (s *subscription) handle(ctx context.Context, c *consumer, delivery amqp091.Delivery, msg *message.Message, p *place) {
	for h := p.awaitHandover(); ctx.Err() == nil && !c.isLost() && !s.try(ctx, c, delivery, msg, h); h = p.awaitHandover() {
		if !h.isPostponed.Load() {
			p.hasFailed.Store(true)
			p.awaitEarlier()
			pause(ctx, resendPause)
		}
	}
}

// try reports whether RabbitMQ has the answer of the handler. Messages that may be to blame for a crash run one at a time, in
// random order. Half of the other keys go on before the next crash.
func (s *subscription) try(ctx context.Context, c *consumer, delivery amqp091.Delivery, msg *message.Message, h *handover) bool {
	if failures(delivery) >= suspicious {
		c.logSuspects.Do(func() {
			s.logger.Info("Messages with several failed deliveries run one at a time, because one may have crashed the service; "+
				"the usual speed returns after them", s.fields)
		})
		h.awaitEarlier()
		pause(ctx, rand.N(resendPause)) //nolint:gosec // not a secret
		s.suspect.Lock()
		admitNext := sync.OnceFunc(s.suspect.Unlock)
		defer admitNext()
		defer time.AfterFunc(maxSuspectTime, admitNext).Stop()
	}
	// Each attempt gets a copy, because handlers may change their message.
	h.msg = msg.Copy()
	h.msg.Payload = bytes.Clone(msg.Payload)
	var isKept atomic.Bool
	keep := keepFunc(func() { isKept.Store(true) }) //nolint:unconvert // The compiler checks the contract.
	acked := s.attempt(context.WithValue(context.WithValue(ctx, lineKey{}, h), keepKey{}, keep), c, h.msg)
	if !acked && (!s.config.Consume.NoRequeueOnNack || isKept.Load() || h.isPostponed.Load()) {
		return false
	}
	// A rejected message must not become a dead letter before an earlier one.
	if !acked {
		if h.awaitEarlier(); ctx.Err() != nil {
			return false
		}
	}
	c.settle(delivery, acked)
	return true
}

// attempt reports whether the handler has acked the message. It waits for a free slot.
func (s *subscription) attempt(ctx context.Context, c *consumer, msg *message.Message) (acked bool) {
	ctx, cancel := context.WithCancel(ctx)
	own := &slot{
		release:      s.takeSlot(ctx),
		take:         func() func() { return s.takeSlot(ctx) },
		countLenders: func(change int64) { s.lenders.Add(change) },
	}
	defer own.end()
	defer cancel()
	msg.SetContext(context.WithValue(own.offer(ctx), lostKey{}, c.isLost))
	if ctx.Err() != nil || c.isLost() {
		return false
	}
	select {
	case s.out <- msg:
	case <-ctx.Done():
		return false
	}
	select {
	case <-msg.Acked():
	case <-msg.Nacked():
	case <-ctx.Done():
	}
	// An ack counts even if the context has ended at the same time.
	select {
	case <-msg.Acked():
		return true
	default:
		return false
	}
}

// takeSlot returns nil if ctx ends before a slot is free.
func (s *subscription) takeSlot(ctx context.Context) (release func()) {
	select {
	case s.own <- struct{}{}:
		return func() { <-s.own }
	case s.shared <- struct{}{}:
		return func() { <-s.shared }
	case <-ctx.Done():
		return nil
	}
}

// pause waits for d, and reports whether ctx is still alive.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
