package event

import (
	"bytes"
	"context"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// legacyBOMModeKey is the context key for a bool. If it's true, [CloudEventKey] doesn't parse a
// payload that starts with a byte order mark (BOM).
//
// [preferLegacyBOMID] and [Reader.checkBOM] set it on a copy of the message. It's read by
// [cloudEventAttributes], and by preferLegacyBOMID, which leaves a chosen mode alone. It can't be
// an argument because it has to pass through users' key functions, which receive only the message.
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
		if hasBOM(msg) && msg.Context().Value(legacyBOMModeKey{}) == nil {
			if id, err := extractID(keyFunc, withLegacyBOMMode(msg, true)); err == nil {
				return id, nil
			}
		}
		return keyFunc(msg)
	}
}

// checkBOM returns an error if [preferLegacyBOMID] has passed over a CloudEvent's ID.
func (r *Reader) checkBOM(msg *message.Message) error {
	if !hasBOM(msg) || !canonical.MayBeCloudEvent(msg.Payload) {
		return nil
	}

	usedID, _ := extractID(r.Key, msg)
	ownID, err := extractID(r.Key, withLegacyBOMMode(msg, false))
	if isPassedOver := err == nil && ownID != usedID; !isPassedOver {
		return nil
	}
	return fmt.Errorf("%w: a byte order mark changes the ID of this CloudEvent, because FirstKey skips CloudEventKey; "+
		"remove the byte order mark in the producer, or use WithKey(CloudEventKey) "+
		"(see docs/guides/handlers.md#change-the-event-id)", fault.ErrInvalidKey)
}

func hasBOM(msg *message.Message) bool {
	return bytes.HasPrefix(msg.Payload, []byte(canonical.BOM))
}

func isLegacyBOMMode(msg *message.Message) bool {
	return msg.Context().Value(legacyBOMModeKey{}) == true
}

func withLegacyBOMMode(msg *message.Message, isLegacy bool) *message.Message {
	marked := msg.Copy()
	marked.SetContext(context.WithValue(msg.Context(), legacyBOMModeKey{}, isLegacy))
	return marked
}
