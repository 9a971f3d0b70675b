package inbound

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
)

// RestoreReplayed removes the decoding error that a replayed dead letter brings from another
// delivery, since the subscriber of this delivery has decoded the message.
func RestoreReplayed(msg *message.Message) {
	// Only kafkamessage provides a position. It restores dead letters itself, so an error on one of
	// its messages is current, even if a PoisonQueue has failed to publish the message since.
	if event.HasStaleDecodeError(msg) && positionOf(msg.Context()) == nil {
		event.ClearDecodeError(msg)
	}
}
