package outboxes

import (
	"bytes"
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// MaxMessageSize limits a message's payload and escaped metadata together. It's more than the 512 MiB
// that RabbitMQ can be configured to accept, and keeps the envelope below the gigabyte that PostgreSQL
// and SQLite allow. Beyond that, their drivers' errors would look like an outage.
const MaxMessageSize = 600 << 20

// envelopeFormat is that of Watermill's forwarder, which uses encoding/json. That package's kind of
// errors would take a second pass over each envelope, and its optional escapes six bytes for one.
var envelopeFormat = jsonv2.JoinOptions(json.DefaultOptionsV1(), json.ReportErrorsWithLegacySemantics(false),
	jsontext.EscapeForHTML(false), jsontext.EscapeForJS(false))

// Envelope is the stored form of a message.
type Envelope struct {
	Topic string `json:"destination_topic"`

	// FirstTopic is the topic that the message had when it took its place in the outbox. It's empty
	// unless an operator has redirected the message since.
	FirstTopic string `json:"first_topic,omitempty"`

	UUID     string           `json:"uuid"`
	Payload  []byte           `json:"payload"`
	Metadata message.Metadata `json:"metadata"`
}

// KeyTopic returns the topic from which to compute the message's ordering key. A redirect doesn't
// change it, or forwarders would split one key's messages between two queues, depending on whether
// they read each message before or after its redirect.
func (e Envelope) KeyTopic() string {
	return cmp.Or(e.FirstTopic, e.Topic)
}

// ParseEnvelope is the inverse of [Envelope.Encode]. The result shares no memory with stored.
func ParseEnvelope(stored []byte) (Envelope, error) {
	var e Envelope
	err := jsonv2.Unmarshal(stored, &e, envelopeFormat)
	return e, err
}

// Encode returns the envelope as JSON, or an error if it exceeds [MaxMessageSize].
func (e Envelope) Encode() ([]byte, error) {
	size := tables.EscapedLen(e.Topic) + tables.EscapedLen(e.UUID) + len(e.Payload)
	for name, value := range e.Metadata {
		size += tables.EscapedLen(name) + tables.EscapedLen(value)
	}
	if size > MaxMessageSize {
		return nil, fmt.Errorf("the message has %d bytes with its metadata escaped as JSON, "+
			"but an outbox stores at most %d MiB; store the data elsewhere and publish a reference to it", size, MaxMessageSize>>20)
	}

	// A buffer that has to grow takes more than twice the memory. Base64 adds a third to the size, and
	// the encoder keeps another quarter free.
	const syntaxSize, entrySyntaxSize = 128, 8
	var buf bytes.Buffer
	buf.Grow(size + size*3/4 + syntaxSize + entrySyntaxSize*len(e.Metadata))

	err := jsonv2.MarshalWrite(&buf, e, envelopeFormat)
	return buf.Bytes(), err
}
