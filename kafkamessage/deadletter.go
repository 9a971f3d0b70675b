package kafkamessage

import (
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
)

// Dead letters have this metadata.
const (
	// unreadable holds the Unmarshaler's error.
	unreadable = "kafka_unreadable"
	// refused holds that error under the name that all brokers share.
	refused = "idempotency_unreadable"
	// hidden precedes the names of an unreadable event's headers.
	hidden = unreadable + "."
	// keyHeader has a percent-encoded value, because other brokers take only text.
	keyHeader   = "kafka_key"
	topicHeader = "kafka_topic"
)

// DeadLetterMarshaler republishes the original record that [Parallel] consumed, with the same record key, raw value and
// headers. Use it in the publisher you give to a PoisonQueue or Requeuer. With another marshaler, a replayed event may
// be unreadable or land on a different partition. Don't use it for anything else, because it ignores the message's
// payload.
//
// A dead letter is larger than the original event because it has extra [headers] for the message's metadata and origin,
// so give the dead-letter topic a higher max.message.bytes. If your events are compressed, also set
// Producer.Compression and a high Producer.MaxMessageBytes on the publisher.
//
// [headers]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/subscribers.md#dead-letter-headers
type DeadLetterMarshaler struct{}

// Marshal implements kafka.Marshaler. If the message's context didn't come from [Parallel], it behaves like
// kafka.DefaultMarshaler.
func (DeadLetterMarshaler) Marshal(topic string, msg *message.Message) (*sarama.ProducerMessage, error) {
	event, ok := msg.Context().Value(eventKey{}).(*sarama.ConsumerMessage)
	if !ok {
		return kafka.DefaultMarshaler{}.Marshal(topic, msg)
	}
	letter := &sarama.ProducerMessage{Topic: topic}
	if event.Key != nil {
		letter.Key = sarama.ByteEncoder(event.Key)
	}
	if event.Value != nil {
		letter.Value = sarama.ByteEncoder(event.Value)
	}
	added := make(map[string]string)
	maps.Copy(added, msg.Metadata)
	maps.Copy(added, position(event))
	maps.DeleteFunc(added, func(name, value string) bool {
		return strings.HasPrefix(name, hidden) || value == string(header(event, name))
	})
	for _, h := range event.Headers {
		if _, isReplaced := added[string(h.Key)]; !isReplaced {
			letter.Headers = append(letter.Headers, *h)
		}
	}
	for name, value := range added {
		letter.Headers = append(letter.Headers, sarama.RecordHeader{Key: []byte(name), Value: []byte(value)})
	}
	return letter, nil
}

// position returns the metadata with which a person finds the event of a dead letter.
func position(event *sarama.ConsumerMessage) map[string]string {
	metadata := map[string]string{
		topicHeader: event.Topic, "kafka_partition": strconv.Itoa(int(event.Partition)), "kafka_offset": strconv.FormatInt(event.Offset, 10),
	}
	if len(event.Key) > 0 {
		metadata[keyHeader] = url.PathEscape(string(event.Key))
	}
	return metadata
}

// refusable returns an unreadable event as a message that the middleware refuses. Its headers are renamed, because older versions of
// the middleware refuse only a message without an ID.
func refusable(event *sarama.ConsumerMessage, err error) *message.Message {
	msg := message.NewMessage("", event.Value)
	msg.Metadata = position(event)
	reason := fmt.Sprintf("%.500s", err)
	msg.Metadata[unreadable], msg.Metadata[refused] = reason, reason
	for _, h := range event.Headers {
		msg.Metadata.Set(hidden+string(h.Key), string(h.Value))
	}
	return msg
}

// restore gives a replayed dead letter the key and the headers of its event. It returns other events as they are.
func restore(event *sarama.ConsumerMessage) *sarama.ConsumerMessage {
	lostKey := len(event.Key) == 0 && header(event, keyHeader) != nil && string(header(event, topicHeader)) == event.Topic
	if !lostKey && !slices.ContainsFunc(event.Headers, isMark) {
		return event
	}
	// A tracer may still read the original.
	own := *event
	if key, err := url.PathUnescape(string(header(event, keyHeader))); lostKey && err == nil {
		own.Key = []byte(key)
	}
	// Older versions renamed the headers again each time that a replay failed.
	for slices.ContainsFunc(own.Headers, isMark) {
		own.Headers = reveal(own.Headers)
	}
	return &own
}

// reveal undoes [refusable]. The event's headers replace those of the dead letter, except for the latest report of PoisonQueue.
func reveal(headers []*sarama.RecordHeader) []*sarama.RecordHeader {
	revealed := slices.DeleteFunc(slices.Clone(headers), func(h *sarama.RecordHeader) bool {
		return isMark(h) || strings.HasPrefix(string(h.Key), hidden)
	})
	for _, h := range headers {
		if name, isHidden := strings.CutPrefix(string(h.Key), hidden); isHidden && !strings.HasSuffix(name, "_poisoned") {
			revealed = slices.DeleteFunc(revealed, func(other *sarama.RecordHeader) bool { return string(other.Key) == name })
			revealed = append(revealed, &sarama.RecordHeader{Key: []byte(name), Value: h.Value})
		}
	}
	return revealed
}

func isMark(h *sarama.RecordHeader) bool {
	return string(h.Key) == unreadable || string(h.Key) == refused
}

// header returns the last value with that name, or nil.
func header(event *sarama.ConsumerMessage, name string) []byte {
	for _, h := range slices.Backward(event.Headers) {
		if string(h.Key) == name {
			return h.Value
		}
	}
	return nil
}
