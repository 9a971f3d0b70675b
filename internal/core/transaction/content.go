package transaction

import (
	"bytes"
	"maps"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// content is the part of a message that a handler can modify.
type content struct {
	uuid     string
	metadata message.Metadata
	payload  message.Payload
}

// detachContent replaces the message's content with a copy, and returns the original. The handler
// has to get the copy, because in-memory brokers redeliver the very same bytes.
func detachContent(msg *message.Message) content {
	original := content{uuid: msg.UUID, metadata: msg.Metadata, payload: msg.Payload}

	msg.Metadata = maps.Clone(msg.Metadata)
	msg.Payload = bytes.Clone(msg.Payload)

	return original
}

// restore puts the original content back into msg.
func (c content) restore(msg *message.Message) {
	// Writing to a nacked message would race with the subscriber, which copies it immediately.
	if wait.IsClosed(msg.Nacked()) {
		return
	}

	msg.UUID = c.uuid
	msg.Metadata = c.metadata
	msg.Payload = c.payload
}
