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
	key      []byte
	handover *handover
	slot     *slot
}

// eventKey finds the event as Kafka delivered it.
type eventKey struct{}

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
		return c.handover
	case slotKey{}:
		return c.slot.need
	case lostKey{}:
		return c.slot.isLost
	case kafkaKey{}:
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
