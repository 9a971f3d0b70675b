package amqpmessage

import (
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
)

// AMQP gives clients no way to read a queue's arguments or policies, so the functions in this file
// infer what they can about the queue from the user's config.

func hasDeadLetterExchange(config amqp.Config) bool {
	return config.Queue.Arguments["x-dead-letter-exchange"] != nil
}

// hasSingleActiveConsumer reports whether RabbitMQ delivers to only one of the queue's consumers.
// The others are standbys, one of which takes over as soon as the active consumer unregisters.
func hasSingleActiveConsumer(config amqp.Config) bool {
	return config.Queue.Arguments["x-single-active-consumer"] == true
}

func isStream(config amqp.Config) bool {
	return config.Queue.Arguments["x-queue-type"] == "stream"
}

// mayBeQuorumQueue reports whether the named queue should be treated as a quorum queue.
func mayBeQuorumQueue(config amqp.Config, name string) bool {
	if queueType, ok := config.Queue.Arguments["x-queue-type"]; ok {
		return queueType == "quorum"
	}

	// The server chooses the type, so any named, durable queue could be a quorum queue. Treating it
	// as one involves re-registering the consumer, so only guess when that does no harm.
	return name != "" && config.Queue.Durable && canReregisterConsumer(config)
}

// canReregisterConsumer reports whether a consumer can unregister and register again without side
// effects.
func canReregisterConsumer(config amqp.Config) bool {
	letsAnotherConsumerIn := hasSingleActiveConsumer(config) || config.Consume.Exclusive
	deletesQueue := config.Queue.AutoDelete
	rewindsStream := isStream(config) || config.Consume.Arguments["x-stream-offset"] != nil

	return !letsAnotherConsumerIn && !deletesQueue && !rewindsStream
}
