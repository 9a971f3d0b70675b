package handlerctx

import (
	"context"
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// This file has the mistakes that do not fail an attempt, because released handlers may rely on the commit.

type mistake struct {
	label  logs.Label
	advice string
	cause  error
}

// Report notes a mistake for [Context.LogMistakes]. Use it with an error that a handler may ignore, if [MarkRollback] would break
// released programs. It returns the errors of MarkRollback.
func Report(ctx context.Context, label logs.Label, advice string, cause error) error {
	return whileRunning(ctx, func(c *Context) { c.note(mistake{label, advice, cause}) })
}

// note keeps only the first mistake of each kind, because a loop may repeat it thousands of times.
func (c *Context) note(m mistake) {
	if !slices.ContainsFunc(c.mistakes, func(other mistake) bool { return other.label == m.label }) {
		c.mistakes = append(c.mistakes, m)
	}
}

// address is what a consumer knows a message by. Two outboxes may lead to two brokers, so each may get the same message.
type address struct{ outbox, topic, eventID string }

// NoteOutgoing reports messages that have the topic and the event ID of an earlier one in this run. outbox is empty for returned
// messages, which are compared with those of all outboxes. c may be nil.
func (c *Context) NoteOutgoing(outbox, topic string, messages []*message.Message) {
	if c == nil || len(messages) == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.outgoing == nil {
		c.outgoing = make(map[address]bool)
	}
	for _, msg := range messages {
		id, _ := event.DefaultKey(msg)
		if c.outgoing[address{outbox, topic, id}] {
			const advice = "give each message its own role in OutgoingID, for example with a line number"
			c.note(mistake{logs.SameOutgoingID, advice, fmt.Errorf("topic %q has event ID %q twice", topic, id)})
		}
		c.outgoing[address{outbox, topic, id}] = true
		c.outgoing[address{"", topic, id}] = true
	}
}

// NoteRepublished reports a message that takes the handler's own event ID back to its own topic.
// The claim will have committed by the time that message arrives, so the handler never gets it.
// c may be nil.
func (c *Context) NoteRepublished(topic string, messages []*message.Message) {
	if c == nil || topic != message.SubscribeTopicFromCtx(c) {
		return
	}

	var ownIDs []string
	for _, msg := range messages {
		// The copy has no context, where a key function could find the consumed record's position.
		id, _, err := c.Events.ID(msg.Copy())
		if err != nil {
			continue
		}
		if id == c.Key.EventID || slices.Contains(c.BatchIDs, id) {
			ownIDs = append(ownIDs, id)
		}
	}

	// These bypass note, which would keep only the first event of a batch.
	const advice = "return an error to retry the event, or give the message a new event ID with OutgoingID"
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, id := range ownIDs {
		cause := fmt.Errorf("event %q was published to topic %q", id, topic)
		c.mistakes = append(c.mistakes, mistake{logs.RepublishedEvent, advice, cause})
	}
}

// LogMistakes is called just before the commit, so that no crash can hide a mistake. A failed attempt has an error of its own.
// Each event gets its lines, because a person needs all IDs for the repair.
func (c *Context) LogMistakes() {
	c.mu.Lock()
	mistakes := c.mistakes
	c.mistakes = nil
	c.mu.Unlock()
	for _, m := range mistakes {
		c.Logger.Error(logs.Mistake(m.label, fmt.Sprintf("idempotency: %s; %s", m.label, m.advice)), m.cause, c.Fields())
	}
}
