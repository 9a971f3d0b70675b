package idempotencytest

import (
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/scratch"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// publishedMessage is a message that the service has published or stored in an outbox.
type publishedMessage struct {
	topic   string
	uuid    string
	payload string

	// metadata is only there for [Service.Published]. The scenarios don't compare it.
	metadata message.Metadata

	// duringEventTx is true if an event's transaction was open when the message was published.
	duringEventTx bool
}

// outboxMessages returns the messages that are waiting in outboxes, including delayed ones. They
// count as published, because the forwarder may lag behind or not run in the test at all.
func outboxMessages(tables scratch.Snapshot) []publishedMessage {
	var messages []publishedMessage
	for _, value := range tables.OutboxEnvelopes() {
		envelope, err := outboxes.ParseEnvelope([]byte(value))
		if err != nil {
			// A row that isn't an envelope has no topic or payload to compare.
			continue
		}

		messages = append(messages, publishedMessage{
			topic:    envelope.Topic,
			uuid:     envelope.UUID,
			payload:  string(envelope.Payload),
			metadata: envelope.Metadata,
		})
	}
	return messages
}

// topicsOf returns the topic of each distinct message, sorted.
func topicsOf(messages []publishedMessage) []string {
	var topics []string
	for _, msg := range withoutDuplicates(messages) {
		topics = append(topics, msg.topic)
	}
	slices.Sort(topics)
	return topics
}

// withoutDuplicates keeps the first message for each topic and UUID. Publishing a message twice
// isn't a bug, because consumers skip the duplicate.
func withoutDuplicates(messages []publishedMessage) []publishedMessage {
	var distinct []publishedMessage
	seen := make(map[string]bool)
	for _, msg := range messages {
		if id := msg.topic + " " + msg.uuid; !seen[id] {
			seen[id] = true
			distinct = append(distinct, msg)
		}
	}
	return distinct
}
