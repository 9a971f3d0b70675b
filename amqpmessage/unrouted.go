package amqpmessage

import (
	"errors"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"
)

// AllowUnrouted wraps a publisher from [NewPublisher] so that you can publish events that may have no subscriber. If a
// message on one of the given topics isn't routed to any queue, RabbitMQ drops it and Publish succeeds.
//
// If you don't list any topics, unrouted messages are allowed on every topic. When a PoisonQueue uses the publisher,
// directly or through the outbox, always list the topics and leave out the dead-letter topic. Otherwise, dead letters
// are silently lost if their queue is missing.
//
// The returned publisher is safe for concurrent use. Closing it closes the wrapped publisher.
func AllowUnrouted(publisher message.Publisher, topics ...string) message.Publisher {
	return &lenient{publisher, slices.Clone(topics)}
}

type lenient struct {
	message.Publisher
	topics []string
}

// Publish implements [message.Publisher].
func (p *lenient) Publish(topic string, messages ...*message.Message) error {
	if len(p.topics) > 0 && !slices.Contains(p.topics, topic) {
		return p.Publisher.Publish(topic, messages...)
	}
	// A headers exchange may have a queue for one message and none for the message before it.
	for _, msg := range messages {
		if err := p.Publisher.Publish(topic, msg); err != nil && !errors.As(err, new(unroutedError)) {
			return err
		}
	}
	return nil
}

// unroutedError is the error for a message that no queue takes.
type unroutedError string

// Error implements error.
func (e unroutedError) Error() string { return string(e) }
