package kafkamessage

import (
	"maps"
	"net/url"
	"strconv"
	"strings"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
)

// These headers tell where a dead letter came from.
const (
	topicHeader     = "kafka_topic"
	partitionHeader = "kafka_partition"
	offsetHeader    = "kafka_offset"

	// keyHeader holds the record key. It's percent-encoded because other brokers only accept text.
	keyHeader = "kafka_key"
)

// DeadLetterMarshaler republishes the original record that [Parallel] consumed, with the same
// record key, raw value and headers. Use it in the publisher you give to a PoisonQueue or Requeuer.
// With another marshaler, a replayed event may be unreadable or land on a different partition.
// Don't use it for anything else, because it ignores the message's payload.
//
// The dead letter gets extra headers for the message's metadata, and for the original record's
// position and percent-encoded key: kafka_topic, kafka_partition, kafka_offset and kafka_key. That
// makes it larger than the original event, so give the dead-letter topic a higher
// max.message.bytes. If your events are compressed, also set Producer.Compression and a high
// Producer.MaxMessageBytes on the publisher.
//
// If the event couldn't be decoded, the header idempotency_unreadable holds the error. When you
// replay the event, Parallel removes that header and tries decoding again. With another subscriber,
// the middleware removes the header, as long as the dead letter still has the PoisonQueue's
// metadata.
//
// If you dead-letter an undecodable event with another marshaler, its original headers get the
// prefix "kafka_unreadable.". Parallel restores their names when you replay it.
type DeadLetterMarshaler struct{}

// Marshal implements kafka.Marshaler. If the message's context didn't come from [Parallel], it
// behaves like kafka.DefaultMarshaler.
func (DeadLetterMarshaler) Marshal(topic string, msg *message.Message) (*sarama.ProducerMessage, error) {
	record, ok := msg.Context().Value(originalRecordKey{}).(*sarama.ConsumerMessage)
	if !ok {
		return kafka.DefaultMarshaler{}.Marshal(topic, msg)
	}

	letter := &sarama.ProducerMessage{Topic: topic, Headers: deadLetterHeaders(record, msg.Metadata)}
	if record.Key != nil {
		letter.Key = sarama.ByteEncoder(record.Key)
	}
	if record.Value != nil {
		letter.Value = sarama.ByteEncoder(record.Value)
	}
	return letter, nil
}

// deadLetterHeaders returns the record's headers, updated with the message's metadata and the
// record's position.
func deadLetterHeaders(record *sarama.ConsumerMessage, metadata message.Metadata) []sarama.RecordHeader {
	updates := make(map[string]string)
	maps.Copy(updates, metadata)
	maps.Copy(updates, positionMetadata(record))

	// Leave out anything that only repeats one of the record's headers.
	maps.DeleteFunc(updates, func(name, value string) bool {
		return strings.HasPrefix(name, originalHeaderPrefix) || value == string(headerValue(record, name))
	})

	var headers []sarama.RecordHeader
	for _, header := range record.Headers {
		if _, isReplaced := updates[string(header.Key)]; !isReplaced {
			headers = append(headers, *header)
		}
	}
	for name, value := range updates {
		headers = append(headers, sarama.RecordHeader{Key: []byte(name), Value: []byte(value)})
	}
	return headers
}

// positionMetadata returns the metadata that lets an operator trace a dead letter back to its
// record.
func positionMetadata(record *sarama.ConsumerMessage) map[string]string {
	metadata := map[string]string{
		topicHeader:     record.Topic,
		partitionHeader: strconv.Itoa(int(record.Partition)),
		offsetHeader:    strconv.FormatInt(record.Offset, 10),
	}
	if len(record.Key) > 0 {
		metadata[keyHeader] = url.PathEscape(string(record.Key))
	}
	return metadata
}

// restoreDeadLetter gives a replayed dead letter its original key and headers back. It returns any
// other record unchanged.
func restoreDeadLetter(record *sarama.ConsumerMessage) *sarama.ConsumerMessage {
	needsKey := hasLostKey(record)
	if !needsKey && !isMarkedUnreadable(record.Headers) {
		return record
	}

	// Work on a copy, because a tracer may still be reading the record.
	restored := *record

	if needsKey {
		// If the header isn't validly encoded, the record stays keyless.
		key, err := url.PathUnescape(string(headerValue(record, keyHeader)))
		if err == nil {
			restored.Key = []byte(key)
		}
	}

	// Dead letters written by older versions have another layer of prefixes for each failed replay.
	for isMarkedUnreadable(restored.Headers) {
		restored.Headers = restoreHeaders(restored.Headers)
	}
	return &restored
}

// hasLostKey reports whether a record is a dead letter that was replayed to its original topic
// without its key.
func hasLostKey(record *sarama.ConsumerMessage) bool {
	return len(record.Key) == 0 &&
		headerValue(record, keyHeader) != nil &&
		string(headerValue(record, topicHeader)) == record.Topic
}
