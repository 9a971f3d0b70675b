package amqpmessage

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
)

// Marshaler is a watermill-amqp marshaler that can read any message RabbitMQ delivers, including messages from services
// that use DefaultMarshaler. It's safe for concurrent use.
//
// When you consume, headers become metadata, with times formatted as RFC 3339 and tables and arrays as JSON. These
// properties also become metadata, unless a header has the same name: message_id, correlation_id, type, app_id,
// content_type, content_encoding, reply_to and timestamp. The UUID comes from Watermill's header, falling back to the
// message ID.
//
// When you publish, metadata becomes headers and properties. Headers that describe an earlier delivery are dropped so
// that dead letters can be republished. To set other properties, such as the priority, wrap the Marshaler.
type Marshaler struct {
	// FrameMax is the frame_max, in bytes, that RabbitMQ and all its clients use. It limits the total size of a message's
	// headers. The default is 131072.
	FrameMax int
}

// uuidHeader is where watermill-amqp keeps the UUID.
const uuidHeader = "_watermill_message_uuid"

// maxShortString is the longest header name and property of AMQP, in bytes.
const maxShortString = 255

// A message whose headers do not fit into a frame closes the connection of everybody who publishes or receives it.
const (
	defaultFrameMax = 128 << 10
	// frameRoom is for the frame itself and for the headers in which RabbitMQ counts deliveries.
	frameRoom = 1 << 10
	// deathRoom is for x-death, which has an entry for each queue that the message died in.
	deathRoom = 8 << 10
)

// Watermill writes the errors of handlers into these headers.
const (
	poisonReason = "reason_poisoned"
	replyError   = "_watermill_requestreply_error"
)

// errNoDelivery keeps phantoms from handlers. When its channel closes, watermill-amqp unmarshals a delivery that does not
// exist. After this error it reconnects.
var errNoDelivery = errors.New("amqpmessage: no delivery; the channel has closed")

// Unmarshal converts an AMQP delivery to a Watermill message.
func (Marshaler) Unmarshal(delivery amqp091.Delivery) (*message.Message, error) {
	if reflect.ValueOf(delivery).IsZero() {
		return nil, errNoDelivery
	}
	msg := message.NewMessage("", delivery.Body)
	for name, value := range map[string]string{
		"message_id":       delivery.MessageId,
		"correlation_id":   delivery.CorrelationId,
		"type":             delivery.Type,
		"app_id":           delivery.AppId,
		"content_type":     delivery.ContentType,
		"content_encoding": delivery.ContentEncoding,
		"reply_to":         delivery.ReplyTo,
	} {
		if value != "" {
			msg.Metadata[name] = value
		}
	}
	if !delivery.Timestamp.IsZero() {
		msg.Metadata["timestamp"] = text(delivery.Timestamp)
	}
	for name, value := range delivery.Headers {
		msg.Metadata[name] = text(value)
	}
	msg.UUID = cmp.Or(msg.Metadata[uuidHeader], msg.Metadata["message_id"])
	delete(msg.Metadata, uuidHeader)
	return msg, nil
}

// text renders a header of any type.
func text(value any) string {
	switch value := value.(type) {
	case nil:
		return ""
	case string:
		return value
	case []byte:
		return string(value)
	case time.Time:
		return value.UTC().Format(time.RFC3339)
	}
	if encoded, err := json.Marshal(value); err == nil {
		return string(encoded)
	}
	// JSON has no infinity.
	return fmt.Sprint(value)
}

// Marshal converts msg to a persistent AMQP message. It returns an error if a metadata key is too long for AMQP or the
// metadata doesn't fit in one frame (127 KiB by default), because sending the message would close the connection.
//
// If error text that Watermill added, such as a PoisonQueue's reason, is too long, Marshal truncates it so the message
// can still be published. It never truncates your own metadata.
func (m Marshaler) Marshal(msg *message.Message) (amqp091.Publishing, error) {
	headers := amqp091.Table{}
	for name, value := range msg.Metadata {
		if len(name) > maxShortString {
			return amqp091.Publishing{}, fmt.Errorf("amqpmessage: metadata name %.40q... has %d bytes; shorten it to %d", name, len(name), maxShortString)
		}
		if !isBrokerHeader(name) {
			headers[name] = value
		}
	}
	if msg.UUID != "" {
		headers[uuidHeader] = msg.UUID
	}
	property := func(name string) string {
		if value := msg.Metadata[name]; len(value) <= maxShortString && value != directReplyTo {
			return value
		}
		return ""
	}
	// An invalid timestamp becomes the zero time, which is not sent.
	sent, _ := time.Parse(time.RFC3339, msg.Metadata["timestamp"])
	publishing := amqp091.Publishing{
		Headers:         headers,
		MessageId:       property("message_id"),
		CorrelationId:   property("correlation_id"),
		Type:            property("type"),
		AppId:           property("app_id"),
		ContentType:     property("content_type"),
		ContentEncoding: property("content_encoding"),
		ReplyTo:         property("reply_to"),
		Timestamp:       sent,
		DeliveryMode:    amqp091.Persistent,
		Body:            msg.Payload,
	}
	frame := cmp.Or(m.FrameMax, defaultFrameMax)
	for _, name := range []string{poisonReason, replyError} {
		if text, ok := msg.Metadata[name]; ok {
			headers[name] = shorten(text, size(publishing)+min(deathRoom, frame/4)-frame)
		}
	}
	if size(publishing)+frameRoom > frame {
		name, value := longest(headers)
		return amqp091.Publishing{}, fmt.Errorf("amqpmessage: metadata is too large for RabbitMQ: %q has %d bytes; move it to the payload", name, len(value))
	}
	return publishing, nil
}

// size returns how many bytes the headers and properties take in a frame.
func size(p amqp091.Publishing) int {
	bytes := 0
	for name, value := range p.Headers {
		// Marshal sets only strings.
		text, _ := value.(string)
		bytes += len(name) + len(text) + 6
	}
	for _, property := range []string{p.MessageId, p.CorrelationId, p.Type, p.AppId, p.ContentType, p.ContentEncoding, p.ReplyTo} {
		bytes += len(property) + 1
	}
	return bytes
}

func longest(headers amqp091.Table) (name, value string) {
	for other, header := range headers {
		if text, _ := header.(string); len(text) > len(value) {
			name, value = other, text
		}
	}
	return name, value
}

// shorten removes the end of a text, so that it has at least excess bytes less, if it is that long.
func shorten(text string, excess int) string {
	const mark = "... (shortened)"
	if excess <= 0 || len(text) <= len(mark) {
		return text
	}
	end := max(0, len(text)-excess-len(mark))
	for end > 0 && !utf8.RuneStart(text[end]) {
		end--
	}
	return text[:end] + mark
}

// directReplyTo is an address that RabbitMQ accepts only on the channel that consumes from it.
const directReplyTo = "amq.rabbitmq.reply-to"

// redelivered is the metadata by which version 3 of watermill-amqp marks a message that was delivered before.
const redelivered = "_watermill_amqp_redelivered"

// isBrokerHeader reports whether the header belongs to a delivery, or RabbitMQ acts on it. RabbitMQ closes the channel if CC or BCC
// is a string. If x-death is one, it mistakes the first death of the message for the last.
func isBrokerHeader(name string) bool {
	switch name {
	case "x-death", "x-delivery-count", "x-acquired-count", "x-stream-offset", "x-received-from", "CC", "BCC", redelivered:
		return true
	}
	for _, prefix := range []string{"x-first-death-", "x-last-death-", "x-shovelled"} {
		if strings.HasPrefix(name, prefix) {
			return true
		}
	}
	return false
}
