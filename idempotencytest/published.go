package idempotencytest

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/scratch"
)

// publishedMessage is a message that the service has published or stored in an outbox.
type publishedMessage struct {
	topic   string
	uuid    string
	payload string

	// duringEventTx is true if an event's transaction was open when the message was published.
	duringEventTx bool
}

// outboxEnvelope is the part of an outbox's stored format that the test compares.
type outboxEnvelope struct {
	Topic   string `json:"destination_topic"`
	UUID    string `json:"uuid"`
	Payload []byte `json:"payload"`
}

// outboxMessages returns the messages that are waiting in outboxes, including delayed ones. They
// count as published, because the forwarder may lag behind or not run in the test at all.
func outboxMessages(tables scratch.Snapshot) []publishedMessage {
	var messages []publishedMessage
	for _, value := range tables.OutboxEnvelopes() {
		var envelope outboxEnvelope
		if err := json.Unmarshal([]byte(value), &envelope); err != nil {
			// A row that isn't an envelope has no topic or payload to compare.
			continue
		}

		messages = append(messages, publishedMessage{
			topic:   envelope.Topic,
			uuid:    envelope.UUID,
			payload: string(envelope.Payload),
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

// payloadFields maps a path, such as "topic:orders.items.price", to the sorted values that a run's
// published messages have there. JSON payloads are split into fields so that ignoring a timestamp
// doesn't hide the field next to it. Any other payload is a single value.
type payloadFields map[string][]string

func payloadFieldsOf(r *run) payloadFields {
	fields := make(payloadFields)
	for _, msg := range withoutDuplicates(r.published) {
		fields.add("topic:"+msg.topic, decodePayload(msg.payload))
	}

	for _, values := range fields {
		slices.Sort(values)
	}
	return fields
}

// decodePayload returns the decoded value of a JSON payload, and any other payload unchanged.
func decodePayload(payload string) any {
	if !json.Valid([]byte(payload)) {
		return payload
	}

	decoder := json.NewDecoder(strings.NewReader(payload))
	decoder.UseNumber()

	var value any
	_ = decoder.Decode(&value) // Valid JSON always decodes.
	return value
}

// add records value and everything nested in it. The shape of an object or array goes under
// "path.*", so that an extra field or element counts as a difference.
func (f payloadFields) add(path string, value any) {
	shapePath := path + ".*"

	switch v := value.(type) {
	case map[string]any:
		for name, field := range v {
			f.add(path+"."+name, field)
		}
		f[shapePath] = append(f[shapePath], fmt.Sprintf("fields %q", slices.Sorted(maps.Keys(v))))

	case []any:
		for _, element := range v {
			f.add(path, element)
		}
		f[shapePath] = append(f[shapePath], fmt.Sprintf("%d elements", len(v)))

	case string:
		f[path] = append(f[path], strconv.Quote(v))

	default:
		f[path] = append(f[path], fmt.Sprint(v))
	}
}

// diffPayloads compares the payload fields that aren't ignored. It looks only at the paths in want,
// because the others may have random names.
func (t *crashTest) diffPayloads(want, got *run) []scratch.Difference {
	wantFields := payloadFieldsOf(want)
	gotFields := payloadFieldsOf(got)

	var diffs []scratch.Difference
	for _, path := range slices.Sorted(maps.Keys(wantFields)) {
		if !t.ignored[path] && !slices.Equal(wantFields[path], gotFields[path]) {
			diffs = append(diffs, scratch.Difference{Name: path, Missing: wantFields[path], Extra: gotFields[path]})
		}
	}
	return diffs
}

// learnPayloadFields ignores the payload fields that differ between two runs of the same scenario.
func (t *crashTest) learnPayloadFields(a, b *run) {
	for _, diff := range t.diffPayloads(a, b) {
		t.ignored[diff.Name] = true
	}
}
