package amqpmessage

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
)

const (
	// rereadFor is how long later messages wait for one that is unreadable for an unknown reason. A broken message stays broken.
	rereadFor = time.Minute
	// maxOutage is how long messages wait for a marshaler that is down. The middleware waits as long for a database.
	maxOutage = 15 * time.Minute
	// rereadPause is the time between two attempts to read a message.
	rereadPause = 500 * time.Millisecond
)

// ErrMalformed marks a message that can never be decoded. Return an error wrapping it from your marshaler so that
// [ParallelByKey] gives up immediately instead of making later messages wait.
var ErrMalformed = errors.New("malformed message")

// read passes a delivery on to the handler. If the marshaler fails, messages that may have the same key wait for it.
func (s *subscription) read(ctx context.Context, c *consumer, delivery amqp091.Delivery) {
	var err error
	if s.rereading.keys() == 0 {
		if err = s.dispatch(ctx, c, delivery); err == nil {
			return
		}
	}
	received := time.Now()
	s.noteWaiting(&delivery)
	s.rereading.enqueue(s.headerKey(delivery), func(p *place) {
		p.awaitEarlier()
		if err == nil {
			err = s.dispatch(ctx, c, delivery)
		}
		if err != nil {
			s.reread(ctx, c, &delivery, err, received)
		}
	})
}

// dispatch decodes a delivery and puts it into the lane of its key.
func (s *subscription) dispatch(ctx context.Context, c *consumer, delivery amqp091.Delivery) error {
	s.decoding.Lock()
	defer s.decoding.Unlock()
	if ctx.Err() != nil || c.channel.IsClosed() {
		// RabbitMQ redelivers the message.
		return nil
	}
	msg, key, err := s.decode(delivery)
	if err != nil {
		return err
	}
	if s.sample == nil && len(delivery.Body) > 0 {
		sample := delivery
		s.sample = &sample
	}
	s.handling.enqueue(key, func(p *place) { s.handle(context.WithValue(ctx, orderKey{}, key), c, delivery, msg, p) })
	return nil
}

// decode calls the marshaler and the key function. The caller holds s.decoding.
func (s *subscription) decode(delivery amqp091.Delivery) (_ *message.Message, key string, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%w: the marshaler or the ordering key function panicked: %v", ErrMalformed, cause)
		}
	}()
	msg, err := s.config.Marshaler.Unmarshal(delivery)
	// A quorum queue adds numbers to the headers, which the marshalers of watermill-amqp refuse. One crash would stop all fetched messages.
	if err != nil && delivery.Redelivered {
		delivery.Headers = maps.Clone(delivery.Headers)
		delete(delivery.Headers, "x-delivery-count")
		delete(delivery.Headers, "x-acquired-count")
		msg, err = s.config.Marshaler.Unmarshal(delivery)
	}
	if err != nil {
		return nil, "", err
	}
	if msg == nil {
		return nil, "", errors.New("the marshaler returned neither a message nor an error")
	}
	return msg, s.key(msg), nil
}

// headerKey returns the key of a delivery without its payload. If the key function needs the payload, all deliveries get the same
// result, even by a panic, and so all wait for an unreadable one.
func (s *subscription) headerKey(delivery amqp091.Delivery) string {
	s.decoding.Lock()
	defer s.decoding.Unlock()
	defer func() { _ = recover() }()
	delivery.Body = nil
	msg, _ := Marshaler{}.Unmarshal(delivery)
	key := s.key(msg)
	// A key function may fall back to the UUID only because the payload is missing.
	if msg.UUID += "'"; s.key(msg) != key {
		return ""
	}
	return key
}

// reread returns when later messages may go on. The handler never gets the bytes. A dead-letter exchange keeps them as they came,
// while a PoisonQueue would marshal them a second time.
func (s *subscription) reread(ctx context.Context, c *consumer, delivery *amqp091.Delivery, err error, received time.Time) {
	fields := s.fields.Add(watermill.LogFields{"message_uuid": text(delivery.Headers[uuidHeader]), "message_id": delivery.MessageId})
	if s.mayBeTemporary(err) {
		s.logger.Error("Cannot read message; trying again", err, fields)
	}
	for mayWait := true; mayWait && err != nil && s.mayBeTemporary(err); {
		// The verdict comes before the last attempt, because an outage may end between the two.
		waited := time.Since(received)
		if mayWait = waited < rereadFor || waited < maxOutage && s.isDown(delivery, err); mayWait {
			pause(ctx, rereadPause)
		}
		err = s.dispatch(ctx, c, *delivery)
	}
	switch {
	case err == nil:
	case hasDeadLetterExchange(s.config) || s.config.Consume.NoRequeueOnNack:
		s.logger.Error("Cannot read message; rejecting it for the dead-letter exchange", err, fields)
		c.settle(*delivery, false)
	default:
		s.logger.Error("Cannot read message, and later ones overtake it; give the queue an x-dead-letter-exchange", err, fields)
		s.rereading.Go(func() {
			for s.dispatch(ctx, c, *delivery) != nil {
				pause(ctx, rereadPause)
			}
		})
	}
}

// isDown reports whether the network caused err, or the marshaler also fails on another delivery. It prefers one that the marshaler
// has decoded before.
func (s *subscription) isDown(failed *amqp091.Delivery, err error) bool {
	if errors.As(err, new(net.Error)) {
		return true
	}
	s.decoding.Lock()
	defer s.decoding.Unlock()
	for _, other := range []*amqp091.Delivery{s.sample, s.waiting[0], s.waiting[1]} {
		if other != nil && other != failed {
			_, _, err = s.decode(*other)
			return err != nil
		}
	}
	return false
}

// noteWaiting keeps a delivery for [subscription.isDown].
func (s *subscription) noteWaiting(delivery *amqp091.Delivery) {
	s.decoding.Lock()
	defer s.decoding.Unlock()
	if s.sample == nil && len(delivery.Body) > 0 {
		s.waiting[0], s.waiting[1] = delivery, s.waiting[0]
	}
}

// mayBeTemporary reports whether the marshaler may succeed at another attempt.
func (s *subscription) mayBeTemporary(err error) bool {
	_, isDefault := s.config.Marshaler.(amqp.DefaultMarshaler)
	return !isDefault && !errors.Is(err, ErrMalformed)
}
