package parked

import "fmt"

// Notes is extra information about a parked message, stored as JSON in [Event.Context]. Older
// releases ignore fields that they don't know, so adding one doesn't require a migration.
type Notes struct {
	// Kafka is nil if the message came from another broker.
	Kafka *KafkaRecord `json:"kafka,omitempty"`

	// OrderingKey is the one for the event's claim, in its stored form. It differs from [Event.Key] if
	// parking has a key function of its own or has fallen back on the broker's key.
	OrderingKey []byte `json:"ordering_key,omitempty"`

	// Correction is the payload that an operator wants the handler to get instead of the original,
	// or nil. It's also what makes the event keep its ID and fingerprint, so a correction of only the
	// metadata repeats the payload here, even if that's empty.
	Correction []byte `json:"correction,omitempty"`
}

// Payload returns the corrected payload if there is one, and the original otherwise.
func (n Notes) Payload(original []byte) []byte {
	if len(n.Correction) > 0 {
		return n.Correction
	}
	return original
}

// Position describes the message's location in the broker. It's empty if the location is unknown.
func (n Notes) Position(topic string) string {
	if n.Kafka == nil {
		return ""
	}
	return fmt.Sprintf("topic %s, partition %d, offset %d", topic, n.Kafka.Partition, n.Kafka.Offset)
}

// KafkaRecord holds the values that kafka.MessageKeyFromCtx and related functions return.
type KafkaRecord struct {
	Partition int32 `json:"partition"`
	Offset    int64 `json:"offset"`

	// Timestamp is in Unix milliseconds, because Kafka allows times that a time.Time can't marshal
	// to JSON.
	Timestamp int64 `json:"timestamp"`

	Key []byte `json:"key"`
}
