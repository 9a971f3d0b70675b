package handlerctx

import (
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// outgoingKey identifies an outgoing message the way its consumer would. It includes the outbox
// because two outboxes may lead to different brokers, so it's fine to send both the same message.
type outgoingKey struct {
	outbox  string
	topic   string
	eventID string

	// separateTx is set if the message is in a transaction that we can't see the end of. The handler
	// may roll that back, and publish the message again in another.
	separateTx any
}

// anyOutbox is the outbox name for messages that the handler returns, which are compared with the
// messages of every outbox.
const anyOutbox = ""

// NoteStored remembers messages that were stored in an outbox's table. If one has the same topic and
// event ID as an earlier one from this run, it fails the attempt and returns the cause. separateTx
// is nil if the messages are in the event's transaction. c may be nil.
func (c *Context) NoteStored(table, topic string, separateTx any, messages []*message.Message) error {
	return c.noteOutgoing(outgoingKey{outbox: table, topic: topic, separateTx: separateTx}, messages)
}

// CheckReturned returns an error if a returned message has the same topic and event ID as another of
// the handler's outgoing messages.
func (c *Context) CheckReturned(topic string, messages []*message.Message) error {
	return c.noteOutgoing(outgoingKey{outbox: anyOutbox, topic: topic}, messages)
}

func (c *Context) noteOutgoing(key outgoingKey, messages []*message.Message) error {
	if c == nil || len(messages) == 0 {
		return nil
	}
	open := c.openSavepoints()

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.outgoing == nil {
		c.outgoing = make(map[outgoingKey]savepoints)
	}
	for _, msg := range messages {
		// A message without an ID gets a new one when it's stored.
		key.eventID, _ = event.DefaultKey(msg)
		if key.eventID == "" {
			continue
		}

		if earlier, ok := c.outgoing[key]; ok && !earlier.isUndone() {
			err := fault.Incomplete(fmt.Errorf("topic %.255q received two messages with event ID %.255q, "+
				"so a consumer would take only one; give each message its own event ID "+
				"by passing a different role to OutgoingID, such as one that includes the line item number",
				key.topic, key.eventID))
			c.markRollbackLocked(err)
			return err
		}

		// Returned messages are noted last, so a second key lets them find this message whichever
		// outbox it went to.
		keyIfReturned := key
		keyIfReturned.outbox = anyOutbox
		c.outgoing[key] = open
		c.outgoing[keyIfReturned] = open
	}
	return nil
}

// OwnEventID reports whether msg has the ID of an event that the handler is processing and topic has
// the name of the handler's own topic. If so, it returns the event's ID. c may be nil.
func (c *Context) OwnEventID(topic string, msg *message.Message) (string, bool) {
	if c == nil || topic != message.SubscribeTopicFromCtx(c) {
		return "", false
	}

	// Copying drops the context, where a key function could find the consumed record's position.
	id, err := c.Events.ID(msg.Copy())
	if err != nil {
		return "", false
	}
	return id.Stored, id.Stored == c.Key.EventID || slices.Contains(c.BatchIDs, id.Stored)
}
