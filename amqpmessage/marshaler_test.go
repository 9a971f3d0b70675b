package amqpmessage_test

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

var _ amqp.Marshaler = amqpmessage.Marshaler{}

var sent = time.Date(2026, 1, 2, 3, 4, 5, 0, time.FixedZone("", 3600))

// headers have all types of AMQP, and the text that they become.
var headers = map[string]struct {
	value any
	text  string
}{
	"nothing":      {nil, ""},
	"string":       {"s", "s"},
	"bytes":        {[]byte("b\xff\x00"), "b\xff\x00"},
	"bool":         {true, "true"},
	"int8":         {int8(-8), "-8"},
	"uint8":        {uint8(200), "200"},
	"int16":        {int16(-16), "-16"},
	"uint16":       {uint16(16), "16"},
	"int32":        {int32(-32), "-32"},
	"uint32":       {uint32(math.MaxUint32), "4294967295"},
	"int64":        {int64(math.MinInt64), "-9223372036854775808"},
	"float32":      {float32(0.1), "0.1"},
	"float64":      {123456789012345678.0, "123456789012345680"},
	"not a number": {math.NaN(), "NaN"},
	"decimal":      {amqp091.Decimal{Scale: 2, Value: -5}, `{"Scale":2,"Value":-5}`},
	"time":         {sent, "2026-01-02T02:04:05Z"},
	"table":        {amqp091.Table{"b": int64(1), "a": amqp091.Table{"c": "d"}, "n": nil}, `{"a":{"c":"d"},"b":1,"n":null}`},
	"array":        {[]any{"x", 0.5, false}, `["x",0.5,false]`},
	"":             {"without a name", "without a name"},
}

func TestUnmarshalReadsHeadersOfEveryType(t *testing.T) {
	t.Parallel()
	table, want := amqp091.Table{}, message.Metadata{}
	for name, header := range headers {
		table[name], want[name] = header.value, header.text
	}
	require.NoError(t, table.Validate(), "AMQP has no such type")

	msg, err := amqpmessage.Marshaler{}.Unmarshal(amqp091.Delivery{Headers: table, Body: []byte("body")})

	require.NoError(t, err)
	require.Equal(t, want, msg.Metadata)
	require.Equal(t, message.Payload("body"), msg.Payload)
	require.Empty(t, msg.UUID)
}

func TestPropertiesAreMetadata(t *testing.T) {
	t.Parallel()
	delivery := amqp091.Delivery{
		MessageId: "m", CorrelationId: "c", Type: "t", AppId: "a", ContentType: "text/plain", ContentEncoding: "gzip", ReplyTo: "r",
		Timestamp: sent, Priority: 9, Expiration: "1", UserId: "guest", DeliveryMode: amqp091.Transient,
	}
	metadata := message.Metadata{
		"message_id": "m", "correlation_id": "c", "type": "t", "app_id": "a", "content_type": "text/plain", "content_encoding": "gzip",
		"reply_to": "r", "timestamp": "2026-01-02T02:04:05Z",
	}

	msg, err := amqpmessage.Marshaler{}.Unmarshal(delivery)
	require.NoError(t, err)
	publishing, err := amqpmessage.Marshaler{}.Marshal(msg)
	require.NoError(t, err)

	require.Equal(t, "m", msg.UUID)
	require.Equal(t, metadata, msg.Metadata)
	for name, value := range metadata {
		require.Equal(t, value, publishing.Headers[name])
	}
	publishing.Headers = nil
	require.Equal(t, amqp091.Publishing{
		MessageId: "m", CorrelationId: "c", Type: "t", AppId: "a", ContentType: "text/plain", ContentEncoding: "gzip", ReplyTo: "r",
		Timestamp: sent.UTC(), DeliveryMode: amqp091.Persistent,
	}, publishing)
}

func TestUnmarshalPrefersHeadersToProperties(t *testing.T) {
	t.Parallel()
	delivery := amqp091.Delivery{
		MessageId: "property", Timestamp: sent, Headers: amqp091.Table{"message_id": "header", "timestamp": int32(1)},
	}

	msg, err := amqpmessage.Marshaler{}.Unmarshal(delivery)

	require.NoError(t, err)
	require.Equal(t, "header", msg.UUID)
	require.Equal(t, message.Metadata{"message_id": "header", "timestamp": "1"}, msg.Metadata)
}

// watermill-amqp reads from a closed channel.
func TestUnmarshalRefusesPhantoms(t *testing.T) {
	t.Parallel()

	_, err := amqpmessage.Marshaler{}.Unmarshal(amqp091.Delivery{})
	require.Error(t, err)

	_, err = amqpmessage.Marshaler{}.Unmarshal(amqp091.Delivery{DeliveryTag: 1})
	require.NoError(t, err, "an empty message that a producer has sent")
}

func TestMarshalLeavesOutWhatRabbitMQRefuses(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 256)
	for name, value := range map[string]string{
		"message_id": long, "type": long, "timestamp": "yesterday", "reply_to": "amq.rabbitmq.reply-to",
		"x-deaths": "1", "x-stream-filter-value": "1", "cc": "1",
	} {
		publishing, err := amqpmessage.Marshaler{}.Marshal(withMetadata(name, value))

		require.NoError(t, err)
		require.Equal(t, amqp091.Publishing{Headers: amqp091.Table{name: value}, DeliveryMode: amqp091.Persistent}, publishing)
	}
	for _, name := range []string{
		"x-death", "x-first-death-queue", "x-last-death-queue", "x-delivery-count", "x-acquired-count", "x-received-from",
		"x-shovelled", "x-shovelled-timestamp", "x-stream-offset", "CC", "BCC", "_watermill_amqp_redelivered",
	} {
		publishing, err := amqpmessage.Marshaler{}.Marshal(withMetadata(name, "[]"))

		require.NoError(t, err)
		require.Empty(t, publishing.Headers, name)
	}
}

func TestMarshalRefusesLongNames(t *testing.T) {
	t.Parallel()

	_, err := amqpmessage.Marshaler{}.Marshal(withMetadata(strings.Repeat("n", 255), ""))
	require.NoError(t, err)

	_, err = amqpmessage.Marshaler{}.Marshal(withMetadata(strings.Repeat("n", 256), ""))
	require.ErrorContains(t, err, "256 bytes")
}

func TestMarshalShortensErrorsOnly(t *testing.T) {
	t.Parallel()
	msg := message.NewMessage("1", nil)
	msg.Metadata = message.Metadata{
		"own": strings.Repeat("o", 100_000), "reason_poisoned": strings.Repeat("é", 100_000), "topic_poisoned": "orders",
	}
	want := msg.Copy()

	publishing, err := amqpmessage.Marshaler{}.Marshal(msg)

	require.NoError(t, err)
	require.Equal(t, want.Metadata, msg.Metadata, "Marshal has changed the message")
	reason, _ := publishing.Headers["reason_poisoned"].(string)
	text, isShorter := strings.CutSuffix(reason, "... (shortened)")
	require.True(t, isShorter)
	require.Equal(t, strings.Repeat("é", len(text)/2), text)
	delete(want.Metadata, "reason_poisoned")
	for name, value := range want.Metadata {
		require.Equal(t, value, publishing.Headers[name])
	}

	msg.Metadata["own"] = strings.Repeat("o", 200_000)
	_, err = amqpmessage.Marshaler{}.Marshal(msg)
	require.ErrorContains(t, err, `"own" (200000 bytes)`)
}

func TestDefaultMarshalerOnTheOtherSide(t *testing.T) {
	t.Parallel()
	ours, theirs := amqpmessage.Marshaler{}, amqp.DefaultMarshaler{}
	foreign := amqp091.Table{}
	for name, header := range headers {
		foreign[name] = header.value
	}
	want, err := ours.Unmarshal(amqp091.Delivery{MessageId: "m", Type: "t", Timestamp: sent, Headers: foreign})
	require.NoError(t, err)

	for _, pair := range [][2]amqp.Marshaler{{ours, theirs}, {theirs, ours}, {ours, ours}} {
		publishing, err := pair[0].Marshal(want)
		require.NoError(t, err)
		got, err := pair[1].Unmarshal(deliveryOf(publishing))
		require.NoError(t, err)

		require.True(t, want.Equals(got), "%T to %T: %v", pair[0], pair[1], got)
	}
}

func withMetadata(name, value string) *message.Message {
	msg := message.NewMessage("", nil)
	msg.Metadata.Set(name, value)
	return msg
}

// deliveryOf returns what a consumer gets.
func deliveryOf(p amqp091.Publishing) amqp091.Delivery {
	return amqp091.Delivery{
		DeliveryTag: 1, Headers: p.Headers, Body: p.Body,
		MessageId: p.MessageId, CorrelationId: p.CorrelationId, Type: p.Type, AppId: p.AppId, ContentType: p.ContentType,
		ContentEncoding: p.ContentEncoding, ReplyTo: p.ReplyTo, Timestamp: p.Timestamp, DeliveryMode: p.DeliveryMode,
	}
}
