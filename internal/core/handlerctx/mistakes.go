package handlerctx

import (
	"context"
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// mistake is a bug in a handler that we log instead of failing the attempt, because handlers
// written for earlier releases may rely on the commit.
type mistake struct {
	label  logs.Label
	advice string
	cause  error
}

// outgoingKey identifies an outgoing message the way its consumer would. It includes the outbox
// because two outboxes may lead to different brokers, so it's fine to send both the same message.
type outgoingKey struct {
	outbox  string
	topic   string
	eventID string
}

// anyOutbox is the outbox name for messages that the handler returns, which are compared with the
// messages of every outbox.
const anyOutbox = ""

// Report records a mistake for [Context.LogMistakes]. Use it for an error that a handler might
// ignore, where [MarkRollback] would break existing programs. Like MarkRollback, it returns an
// error if ctx doesn't belong to a running handler.
func Report(ctx context.Context, label logs.Label, advice string, cause error) error {
	return withRunningHandler(ctx, func(c *Context) {
		c.addMistakeLocked(mistake{label: label, advice: advice, cause: cause})
	})
}

// NoteOutgoing remembers outgoing messages, and records a mistake if one has the same topic and
// event ID as an earlier one from this run. outbox is an outbox's table, or empty for returned
// messages. c may be nil.
func (c *Context) NoteOutgoing(outbox, topic string, messages []*message.Message) {
	if c == nil || len(messages) == 0 {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.outgoing == nil {
		c.outgoing = make(map[outgoingKey]bool)
	}
	for _, msg := range messages {
		// The error is ignored because this check must not fail the attempt.
		id, _ := event.DefaultKey(msg)
		key := outgoingKey{outbox: outbox, topic: topic, eventID: id}
		if c.outgoing[key] {
			c.addMistakeLocked(mistake{
				label: logs.SameOutgoingID,
				advice: "give each message its own event ID by passing a different role to OutgoingID, " +
					"such as one that includes the line item number",
				cause: fmt.Errorf("topic %q received two messages with event ID %q", topic, id),
			})
		}

		// Returned messages are noted last, so a second key lets them find this message whichever
		// outbox it went to.
		keyIfReturned := outgoingKey{outbox: anyOutbox, topic: topic, eventID: id}
		c.outgoing[key] = true
		c.outgoing[keyIfReturned] = true
	}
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

// LogMistakes logs the mistakes recorded since the last call. Call it just before the commit, so
// that a crash can't hide a mistake that was committed. A failed attempt doesn't need it, because
// it reports its own error.
//
// Mistakes are logged for every event rather than once per handler, since an operator needs all the
// event IDs to repair the damage.
func (c *Context) LogMistakes() {
	c.mu.Lock()
	mistakes := c.mistakes
	c.mistakes = nil
	c.mu.Unlock()

	for _, m := range mistakes {
		line := fmt.Sprintf("idempotency: %s; %s", m.label, m.advice)
		c.Logger.Error(logs.RecordMistake(m.label, line), m.cause, c.Fields())
	}
}

// addMistakeLocked keeps only the first mistake with each label, because a loop may repeat a
// mistake thousands of times. The caller must hold c.mu.
func (c *Context) addMistakeLocked(m mistake) {
	for _, earlier := range c.mistakes {
		if earlier.label == m.label {
			return
		}
	}
	c.mistakes = append(c.mistakes, m)
}
