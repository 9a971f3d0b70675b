package kafkamessage

import (
	"context"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
)

// eventContext lets kafka.MessageKeyFromCtx and the like find the event.
type eventContext struct {
	context.Context //nolint:containedctx // this is a context
	event           *sarama.ConsumerMessage
	// key is the event's key as the Unmarshaler left it.
	key  []byte
	turn *turn
	slot *slot
}

// eventKey finds the event as Kafka delivered it.
type eventKey struct{}

// positionKey finds the metadata that the middleware adds to a message that fails. It is a string, because neither module imports
// the other.
const positionKey = "idempotency.position"

// Package parking uses these context keys, whose types are unnamed for the same reason.
type (
	// sampleKey finds a context key of watermill-kafka, from which package parking derives the others.
	sampleKey = struct{ IdempotencyKafka bool }
	// capacityKey finds a function in the context of Subscribe, which lets retries share the number of events at once.
	capacityKey = struct{ IdempotencyCapacity bool }
)

// Value implements [context.Context].
func (c *eventContext) Value(key any) any {
	switch key {
	case partitionKey:
		return c.event.Partition
	case offsetKey:
		return c.event.Offset
	case timestampKey:
		return c.event.Timestamp
	case keyKey:
		return c.key
	case eventKey{}:
		return c.event
	case positionKey:
		return position(c.event)
	case lineKey{}:
		return c.turn
	case slotKey{}:
		return c.slot.need
	case sampleKey{}:
		return keyKey
	}
	return c.Context.Value(key)
}

// The context keys of watermill-kafka are not exported, but its functions show them to any context.
var (
	partitionKey = askedFor(kafka.MessagePartitionFromCtx)
	offsetKey    = askedFor(kafka.MessagePartitionOffsetFromCtx)
	timestampKey = askedFor(kafka.MessageTimestampFromCtx)
	keyKey       = askedFor(kafka.MessageKeyFromCtx)
)

// askedFor returns the key with which a function looks for its value.
func askedFor[T any](fromCtx func(context.Context) (T, bool)) (key any) {
	fromCtx(listener{context.Background(), &key})
	return key
}

type listener struct {
	context.Context //nolint:containedctx // this is a context
	key             *any
}

// Value implements [context.Context].
func (l listener) Value(key any) any {
	*l.key = key
	return nil
}
