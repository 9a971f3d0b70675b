package outbox

import (
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/delays"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// rowID identifies a message in the table. The offset alone isn't enough, because offsets repeat if
// the sequence falls behind, as it can after a failover. The stamp is computed from the row's
// columns and tells such messages apart. See [outboxes.PostgreSQLStamp].
type rowID struct {
	offset int64
	stamp  int64
}

// storedMessage is a message that has been read from the table.
type storedMessage struct {
	rowID

	// envelope is an [outboxes.Envelope] encoded as JSON.
	envelope []byte
}

// exists is false for the zero value, which stands for a message that wasn't found in the table.
func (m storedMessage) exists() bool {
	return m.offset != 0
}

// entry describes a stored message without keeping its contents in memory. Its stamp is zero if it
// comes from [dialect.list], which doesn't read stamps.
type entry struct {
	rowID

	// size is the length of the message's envelope in bytes.
	size int
}

// encodedMessage is a message that's ready to be stored.
type encodedMessage struct {
	// envelope is an [outboxes.Envelope] encoded as JSON.
	envelope []byte

	// dueAt is a whole second on this process's clock, or zero if the message isn't delayed.
	dueAt time.Time
}

// encodeMessage validates and encodes msg. It gives msg a UUID if it has none.
func encodeMessage(topic string, msg *message.Message, dueAt time.Time) (encodedMessage, error) {
	if topic == "" {
		return encodedMessage{}, errors.New("the topic is empty")
	}
	if msg.UUID == "" {
		msg.UUID = watermill.NewUUID()
	}

	// The JSON encoder would silently replace invalid bytes.
	if !event.HasValidUTF8(topic, msg) {
		return encodedMessage{}, fmt.Errorf("topic, UUID or metadata of message %q is not UTF-8; encode it", msg.UUID)
	}

	// The message's context isn't stored, so its delay and trace are copied into the metadata.
	envelope := outboxes.Envelope{
		Topic:    topic,
		UUID:     msg.UUID,
		Payload:  msg.Payload,
		Metadata: compat.WithDelay(msg).Metadata,
	}
	if withTrace, ok := msg.Context().Value(contract.TraceKey{}).(contract.TraceFunc); ok {
		envelope.Metadata = withTrace(msg.Context(), envelope.Metadata)
	}

	// Once the outbox has served a delay, nothing downstream should apply it again. A dead letter
	// is the exception, because Watermill's DelayOnError bases each delay on the previous one.
	if !dueAt.IsZero() && !isDeadLetterAfterHandler(msg.Context(), msg) {
		delays.Remove(envelope.Metadata)
	}

	encoded, err := json.Marshal(envelope)
	return encodedMessage{envelope: encoded, dueAt: dueAt}, err
}

// decodeMessage is the inverse of encodeMessage.
func decodeMessage(stored storedMessage) (topic string, msg *message.Message, err error) {
	var envelope outboxes.Envelope
	if err := json.Unmarshal(stored.envelope, &envelope); err != nil {
		return "", nil, fmt.Errorf("message number %d is corrupt: %w", stored.offset, err)
	}

	msg = message.NewMessage(envelope.UUID, envelope.Payload)
	msg.Metadata = envelope.Metadata
	return envelope.Topic, msg, nil
}

// offsetsWithin returns the offsets of as many leading entries as fit within both limits. The first
// entry is exempt from maxBytes, or an oversized message would never be forwarded.
func offsetsWithin(entries []entry, maxMessages, maxBytes int) []int64 {
	var offsets []int64
	totalBytes := 0
	for i, e := range entries {
		totalBytes += e.size
		isTooLarge := i > 0 && totalBytes > maxBytes
		if i == maxMessages || isTooLarge {
			break
		}
		offsets = append(offsets, e.offset)
	}
	return offsets
}
