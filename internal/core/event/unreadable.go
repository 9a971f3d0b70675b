package event

import (
	"cmp"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// originalPrefix is what kafkamessage prepends to the headers of a record that it can't decode.
const originalPrefix = "kafka_unreadable."

// decodeErrorMetadata lists the metadata keys that subscribers use to report why they couldn't
// decode a message.
var decodeErrorMetadata = []string{"idempotency_unreadable", "kafka_unreadable"}

// replayMetadata lists the metadata keys that Watermill's PoisonQueue and Requeuer set. A
// subscriber that gives up on a record renames its headers, so they appear beside a decoding error
// only if that error belongs to an earlier delivery.
var replayMetadata = []string{failureMetadata, "_watermill_requeuer_retries"}

// HasStaleDecodeError reports whether msg is the dead letter of a message that some subscriber
// couldn't decode.
func HasStaleDecodeError(msg *message.Message) bool {
	return hasMetadata(msg, decodeErrorMetadata...) && hasMetadata(msg, replayMetadata...)
}

// ClearDecodeError removes a decoding error from msg, and gives it back its original headers.
func ClearDecodeError(msg *message.Message) {
	restored := make(message.Metadata, len(msg.Metadata))
	for key, value := range msg.Metadata {
		name, isOriginal := strings.CutPrefix(key, originalPrefix)
		if isOriginal || !hasMetadata(msg, originalPrefix+name) {
			restored[name] = value
		}
	}

	msg.UUID = cmp.Or(restored[uuidMetadata], msg.UUID)
	delete(restored, uuidMetadata)
	for _, key := range decodeErrorMetadata {
		delete(restored, key)
	}
	msg.Metadata = restored
}
