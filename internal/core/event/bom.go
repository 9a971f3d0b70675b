package event

import (
	"bytes"
	"context"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
)

// legacyBOMModeKey is the context key that stops [CloudEventKey] from parsing a payload that starts
// with a byte order mark (BOM).
//
// [preferLegacyBOMID] sets it on a copy of the message. It's read by [cloudEventAttributes], and by
// preferLegacyBOMID itself when calls to [FirstKey] are nested. It can't be an argument because it
// has to pass through users' key functions, which receive only the message.
type legacyBOMModeKey struct{}

// preferLegacyBOMID wraps keyFunc so that a payload with a BOM keeps the event ID it had in older
// releases.
//
// In those releases, [CloudEventKey] found no ID in such a payload, so [FirstKey] moved on to its
// next function and the claim was stored under that function's ID. Switching to the CloudEvent's ID
// would cause a redelivery to be processed twice, so that ID is used only if the legacy behavior
// doesn't produce a valid one.
func preferLegacyBOMID(keyFunc KeyFunc) KeyFunc {
	return func(msg *message.Message) (string, error) {
		if hasBOM(msg) && !isLegacyBOMMode(msg) {
			if id, err := extractID(keyFunc, withLegacyBOMMode(msg)); err == nil {
				return id, nil
			}
		}
		return keyFunc(msg)
	}
}

// BOMChangesID reports whether msg is a structured CloudEvent whose event ID would differ from
// plainID if the payload had no byte order mark. That can happen with [FirstKey], and means that a
// copy of the event without the mark wouldn't be recognized as a duplicate.
func (r *Reader) BOMChangesID(msg *message.Message, plainID string) bool {
	if !hasBOM(msg) || !mayBeStructured(msg.Payload) {
		return false
	}

	withoutBOM := msg.Copy()
	withoutBOM.SetContext(msg.Context())
	withoutBOM.Payload = canonical.TrimStart(withoutBOM.Payload)

	id, err := extractID(r.Key, withoutBOM)
	return err == nil && id != plainID
}

func hasBOM(msg *message.Message) bool {
	return bytes.HasPrefix(msg.Payload, []byte(canonical.BOM))
}

func isLegacyBOMMode(msg *message.Message) bool {
	return msg.Context().Value(legacyBOMModeKey{}) != nil
}

func withLegacyBOMMode(msg *message.Message) *message.Message {
	marked := msg.Copy()
	marked.SetContext(context.WithValue(msg.Context(), legacyBOMModeKey{}, true))
	return marked
}
