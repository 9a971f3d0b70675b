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
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// rowID identifies a message in the table. The offset alone isn't enough, because offsets repeat if
// the table is truncated, or its sequence falls behind in a failover. The stamp is computed from
// the row's columns and tells such messages apart. See [outboxes.PostgreSQLStamp].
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

// entry describes a stored message without keeping its contents in memory.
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
func (o *Outbox) encodeMessage(topic string, msg *message.Message, dueAt time.Time) (encodedMessage, error) {
	if topic == "" {
		return encodedMessage{}, errors.New("topic must not be empty")
	}
	if msg.UUID == "" {
		msg.UUID = watermill.NewUUID()
	}

	// The JSON encoder would silently replace invalid bytes.
	if !event.HasValidUTF8(topic, msg) {
		return encodedMessage{}, fmt.Errorf("message %q has a topic, UUID or metadata that is not UTF-8; "+
			"encode binary values as text, for example with base64", msg.UUID)
	}

	encoded, err := json.Marshal(outboxes.Envelope{
		Topic:    topic,
		UUID:     msg.UUID,
		Payload:  msg.Payload,
		Metadata: o.metadataToStore(topic, msg),
	})
	return encodedMessage{envelope: encoded, dueAt: dueAt}, err
}

// metadataToStore returns a copy of msg's metadata with what's needed from its context, which isn't
// stored.
func (o *Outbox) metadataToStore(topic string, msg *message.Message) message.Metadata {
	ctx := msg.Context()

	stored := compat.WithDelay(msg)
	if o.hasDelays() {
		stored = delays.ForBroker(stored, o.brokerMayReadDelays)
	}

	handler := handlerctx.Origin(ctx)
	if id, isOwn := handler.OwnEventID(topic, msg); isOwn && !isDeadLetterAfterHandler(ctx, msg) {
		event.MarkRepublished(stored.Metadata, event.Key{SubscriberID: handler.Key.SubscriberID, EventID: id})
	}

	if withTrace, ok := ctx.Value(contract.TraceKey{}).(contract.TraceFunc); ok {
		return withTrace(ctx, stored.Metadata)
	}
	return stored.Metadata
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

// entriesWithin returns as many leading entries as fit within both limits. The first entry is
// exempt from maxBytes, or an oversized message would never be forwarded.
func entriesWithin(entries []entry, maxMessages, maxBytes int) []entry {
	totalBytes := 0
	for i, e := range entries {
		totalBytes += e.size
		isTooLarge := i > 0 && totalBytes > maxBytes
		if i == maxMessages || isTooLarge {
			return entries[:i]
		}
	}
	return entries
}

func offsetsOf(entries []entry) []int64 {
	offsets := make([]int64, len(entries))
	for i, e := range entries {
		offsets[i] = e.offset
	}
	return offsets
}
