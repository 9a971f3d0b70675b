package amqpmessage

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
)

const (
	// uuidHeader is where watermill-amqp keeps the message's UUID.
	uuidHeader = "_watermill_message_uuid"

	// redeliveredHeader is the metadata that watermill-amqp v3 sets on a redelivered message.
	redeliveredHeader = "_watermill_amqp_redelivered"

	// directReplyTo is a reply address that RabbitMQ accepts only on the channel that consumes from
	// it.
	directReplyTo = "amq.rabbitmq.reply-to"

	// maxShortString is AMQP's limit on the length of a header name or property, in bytes.
	maxShortString = 255
)

// errNoDelivery is returned for the zero Delivery, which watermill-amqp unmarshals when its channel
// closes. The error makes it reconnect instead of passing an empty message to the handler.
var errNoDelivery = errors.New("amqpmessage: received an empty delivery because the AMQP channel has closed")

// Marshaler is a watermill-amqp marshaler that can read any message RabbitMQ delivers, including
// messages from services that use DefaultMarshaler. Use it to replay messages that RabbitMQ has
// dead-lettered, since DefaultMarshaler can't read their x-death header. It's safe for concurrent
// use.
//
// When you consume, headers become metadata, with times formatted as RFC 3339 and tables and arrays
// as JSON. These properties also become metadata, unless a header has the same name: message_id,
// correlation_id, type, app_id, content_type, content_encoding, reply_to and timestamp. The UUID
// comes from Watermill's header, falling back to the message ID.
//
// When you publish, metadata becomes headers and properties. Headers that describe an earlier
// delivery are dropped so that dead letters can be republished. To set other properties, such as
// the priority, wrap the Marshaler.
type Marshaler struct {
	// FrameMax is the frame_max, in bytes, that RabbitMQ and all its clients use. It limits the
	// total size of a message's headers. The default is 131072.
	FrameMax int
}

// Unmarshal converts an AMQP delivery to a Watermill message.
func (Marshaler) Unmarshal(delivery amqp091.Delivery) (*message.Message, error) {
	if reflect.ValueOf(delivery).IsZero() {
		return nil, errNoDelivery
	}

	msg := message.NewMessage("", delivery.Body)
	copyProperties(msg.Metadata, delivery)
	for name, value := range delivery.Headers {
		msg.Metadata[name] = formatValue(value)
	}

	msg.UUID = cmp.Or(msg.Metadata[uuidHeader], msg.Metadata["message_id"])
	delete(msg.Metadata, uuidHeader)
	return msg, nil
}

// Marshal converts msg to a persistent AMQP message. It returns an error if a metadata key is too
// long for AMQP or the metadata doesn't fit in one frame (127 KiB by default), because sending the
// message would close the connection.
//
// If error text that Watermill added, such as a PoisonQueue's reason, is too long, Marshal
// truncates it so the message can still be published. It never truncates your own metadata.
func (m Marshaler) Marshal(msg *message.Message) (amqp091.Publishing, error) {
	headers, err := marshalHeaders(msg)
	if err != nil {
		return amqp091.Publishing{}, err
	}

	// A missing or invalid timestamp becomes the zero time, which isn't sent.
	timestamp, _ := time.Parse(time.RFC3339, msg.Metadata["timestamp"])

	publishing := amqp091.Publishing{
		Headers:         headers,
		MessageId:       marshalProperty(msg, "message_id"),
		CorrelationId:   marshalProperty(msg, "correlation_id"),
		Type:            marshalProperty(msg, "type"),
		AppId:           marshalProperty(msg, "app_id"),
		ContentType:     marshalProperty(msg, "content_type"),
		ContentEncoding: marshalProperty(msg, "content_encoding"),
		ReplyTo:         marshalProperty(msg, "reply_to"),
		Timestamp:       timestamp,
		DeliveryMode:    amqp091.Persistent,
		Body:            msg.Payload,
	}

	if err := fitInFrame(&publishing, cmp.Or(m.FrameMax, defaultFrameMax)); err != nil {
		return amqp091.Publishing{}, err
	}
	return publishing, nil
}

// copyProperties adds a delivery's non-empty properties to metadata.
func copyProperties(metadata message.Metadata, delivery amqp091.Delivery) {
	properties := map[string]string{
		"message_id":       delivery.MessageId,
		"correlation_id":   delivery.CorrelationId,
		"type":             delivery.Type,
		"app_id":           delivery.AppId,
		"content_type":     delivery.ContentType,
		"content_encoding": delivery.ContentEncoding,
		"reply_to":         delivery.ReplyTo,
	}
	for name, value := range properties {
		if value != "" {
			metadata[name] = value
		}
	}

	if !delivery.Timestamp.IsZero() {
		metadata["timestamp"] = formatValue(delivery.Timestamp)
	}
}

// formatValue converts any value from an AMQP table, such as a header or queue argument, to a
// string.
func formatValue(value any) string {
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

	encoded, err := json.Marshal(value)
	if err != nil {
		// JSON can't represent infinity or NaN.
		return fmt.Sprint(value)
	}
	return string(encoded)
}

// marshalHeaders converts msg's metadata and UUID to headers, all of which are strings.
func marshalHeaders(msg *message.Message) (amqp091.Table, error) {
	headers := amqp091.Table{}
	for name, value := range msg.Metadata {
		if len(name) > maxShortString {
			return nil, fmt.Errorf("amqpmessage: metadata key %.40q... is %d bytes long, but AMQP allows at most %d",
				name, len(name), maxShortString)
		}
		if !isBrokerHeader(name) {
			headers[name] = value
		}
	}

	if msg.UUID != "" {
		headers[uuidHeader] = msg.UUID
	}
	return headers, nil
}

// isBrokerHeader reports whether a header describes an earlier delivery or has a special meaning to
// RabbitMQ. Such headers mustn't be republished as strings: a string in CC or BCC closes the
// channel, and one in x-death makes RabbitMQ mistake the message's first death for its last.
func isBrokerHeader(name string) bool {
	switch name {
	case "x-death", "x-delivery-count", "x-acquired-count", "x-stream-offset", "x-received-from",
		"CC", "BCC", redeliveredHeader:
		return true
	}

	for _, prefix := range []string{"x-first-death-", "x-last-death-", "x-shovelled"} {
		if strings.HasPrefix(name, prefix) {
			return true
		}
	}
	return false
}

// marshalProperty returns the named metadata value, or "" if it can't be sent as a property.
func marshalProperty(msg *message.Message, name string) string {
	value := msg.Metadata[name]
	if len(value) > maxShortString || value == directReplyTo {
		return ""
	}
	return value
}
