package amqpmessage

import (
	"errors"
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"
)

// lenient is a publisher that swallows [unroutedError].
type lenient struct {
	message.Publisher

	// topics lists the topics whose messages may go unrouted.
	topics []string
}

// AllowUnrouted wraps a publisher from [NewPublisher] so that you can publish events that may have
// no subscriber. If a message on one of the given topics isn't routed to any queue, RabbitMQ drops
// it and Publish succeeds.
//
// Leave out your dead-letter topics, or dead letters are silently lost if their queue is missing.
// AllowUnrouted panics if you don't list any topics.
//
// The returned publisher is safe for concurrent use. Closing it closes the wrapped publisher.
func AllowUnrouted(publisher message.Publisher, topics ...string) message.Publisher {
	if len(topics) == 0 {
		//nolint:forbidigo // A publisher that refused every unrouted message would only fail much later.
		panic("amqpmessage: AllowUnrouted needs the topics that may have no subscriber; " +
			`list them, as in AllowUnrouted(publisher, "labels"), and leave out your dead-letter topics`)
	}
	return &lenient{Publisher: publisher, topics: slices.Clone(topics)}
}

// Publish implements [message.Publisher].
func (p *lenient) Publish(topic string, messages ...*message.Message) error {
	if !slices.Contains(p.topics, topic) {
		return p.Publisher.Publish(topic, messages...)
	}

	// Publish the messages separately, because the wrapped publisher stops at the first unrouted
	// one. With a headers exchange, later messages on the same topic may still have a queue.
	for _, msg := range messages {
		err := p.Publisher.Publish(topic, msg)
		if err != nil && !errors.As(err, new(unroutedError)) {
			return err
		}
	}
	return nil
}

// unroutedError means that RabbitMQ couldn't route a message to any queue.
type unroutedError string

func newUnroutedError(exchange, routingKey string) error {
	// The default exchange treats the routing key as a queue name.
	if exchange == "" {
		return unroutedError(fmt.Sprintf("queue %q does not exist; declare it", routingKey))
	}

	return unroutedError(fmt.Sprintf("no queue is bound to exchange %q with routing key %q; "+
		"bind a queue, or list this topic in AllowUnrouted to drop its unrouted messages", exchange, routingKey))
}

// Error implements error.
func (e unroutedError) Error() string {
	return string(e)
}
