package kafkamessage

import (
	"fmt"
	"slices"
	"strings"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
)

const (
	// kafkaUnreadableHeader holds the Unmarshaler's error for a record that couldn't be decoded.
	kafkaUnreadableHeader = "kafka_unreadable"

	// unreadableHeader holds the same error, under the name that the middleware checks for every
	// broker.
	unreadableHeader = "idempotency_unreadable"

	// originalHeaderPrefix is prepended to the names of the unreadable record's own headers.
	originalHeaderPrefix = kafkaUnreadableHeader + "."

	// poisonQueueSuffix ends the names of the metadata in which Watermill's PoisonQueue describes a
	// failure.
	poisonQueueSuffix = "_poisoned"

	// maxErrorLength is how many characters of the Unmarshaler's error go into a header.
	maxErrorLength = 500
)

// newUnreadableMessage turns a record that couldn't be decoded into a message that the middleware
// refuses without calling the handler.
//
// The message has no UUID, and the record's headers are renamed in case one of them holds the event
// ID, so that nothing can take it for the event.
func newUnreadableMessage(record *sarama.ConsumerMessage, err error) *message.Message {
	msg := message.NewMessage("", record.Value)
	msg.Metadata = positionMetadata(record)

	truncatedErr := fmt.Sprintf("%.*s", maxErrorLength, err)
	msg.Metadata.Set(kafkaUnreadableHeader, truncatedErr)
	msg.Metadata.Set(unreadableHeader, truncatedErr)

	for _, header := range record.Headers {
		msg.Metadata.Set(originalHeaderPrefix+string(header.Key), string(header.Value))
	}
	return msg
}

// restoreHeaders undoes [newUnreadableMessage] for the headers of a replayed dead letter. The
// original headers replace any with the same name, except that the PoisonQueue's description of the
// latest failure is kept.
func restoreHeaders(headers []*sarama.RecordHeader) []*sarama.RecordHeader {
	restored := slices.DeleteFunc(slices.Clone(headers), func(header *sarama.RecordHeader) bool {
		return isDecodingError(header) || strings.HasPrefix(string(header.Key), originalHeaderPrefix)
	})

	for _, header := range headers {
		name, isOriginal := strings.CutPrefix(string(header.Key), originalHeaderPrefix)
		if !isOriginal || strings.HasSuffix(name, poisonQueueSuffix) {
			continue
		}

		restored = slices.DeleteFunc(restored, func(other *sarama.RecordHeader) bool {
			return string(other.Key) == name
		})
		restored = append(restored, &sarama.RecordHeader{Key: []byte(name), Value: header.Value})
	}
	return restored
}

// isMarkedUnreadable reports whether the headers come from a message made by
// [newUnreadableMessage].
func isMarkedUnreadable(headers []*sarama.RecordHeader) bool {
	return slices.ContainsFunc(headers, isDecodingError)
}

func isDecodingError(header *sarama.RecordHeader) bool {
	return string(header.Key) == kafkaUnreadableHeader || string(header.Key) == unreadableHeader
}
