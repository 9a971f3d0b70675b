package amqpmessage

import (
	"errors"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"
)

// AllowUnrouted wraps a publisher from [NewPublisher] for events that may have no subscriber. If no queue takes a message of
// one of the topics, RabbitMQ drops it, and Publish succeeds.
//
// If you name no topics, that applies to all. Never give such a publisher to a PoisonQueue, because dead letters could be lost.
//
// The returned publisher is safe for concurrent use, and its Close closes the wrapped one.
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
