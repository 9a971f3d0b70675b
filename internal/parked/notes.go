package parked

import "fmt"

// Notes are stored beside the message of an event, as the JSON in [Event.Context]. A release ignores the fields that it does not know,
// so a new one needs no migration.
type Notes struct {
	Kafka *KafkaRecord `json:"kafka,omitempty"`
	// Correction is the payload that a person wants the handler to get, or nil.
	Correction []byte `json:"correction,omitempty"`
}

// KafkaRecord has what kafka.MessageKeyFromCtx and the like return.
type KafkaRecord struct {
	Partition int32 `json:"partition"`
	Offset    int64 `json:"offset"`
	// Timestamp is in milliseconds, because JSON has no text for some times that Kafka allows.
	Timestamp int64  `json:"timestamp"`
	Key       []byte `json:"key"`
}

// Payload returns the payload for the handler.
func (n Notes) Payload(original []byte) []byte {
	if n.Correction != nil {
		return n.Correction
	}
	return original
}

// Position says where the broker had the message. It is empty if that is unknown.
func (n Notes) Position(topic string) string {
	if n.Kafka == nil {
		return ""
	}
	return fmt.Sprintf("topic %s, partition %d, offset %d", topic, n.Kafka.Partition, n.Kafka.Offset)
}
