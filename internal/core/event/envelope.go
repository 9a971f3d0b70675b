package event

import (
	"bytes"
	"cmp"
	"encoding/json"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
)

// envelope describes a JSON object that a broker or framework wraps events in.
type envelope struct {
	name string

	// marker is a part of every such envelope that other payloads rarely have.
	marker string

	// required maps the quoted name of each member that the envelope must have to a part of its value.
	required map[string]string

	// perSend lists the paths that describe the sending rather than the event. Like metadata, they
	// aren't compared. Stored fingerprints depend on this list.
	perSend []string

	// fix tells the user how to deduplicate on the event's own ID.
	fix string
}

var snsEnvelope = &envelope{
	name:     "SNS",
	marker:   `TopicArn"`,
	required: map[string]string{`"Type"`: `"Notification"`, `"TopicArn"`: `"`, `"MessageId"`: `"`},
	perSend: []string{
		"MessageId", "SequenceNumber", "Timestamp", "Signature", "SignatureVersion", "SigningCertURL", "UnsubscribeURL",
		"MessageAttributes." + uuidMetadata, "MessageAttributes.traceparent", "MessageAttributes.tracestate",
	},
	fix: `have the producer set the attribute "event_id", and then either turn on RawMessageDelivery for the SNS ` +
		"subscription or use WithKey with a function that returns MessageAttributes.event_id.Value from the envelope",
}

// envelopes must each have a member that sets [canonical.Form.MayBeEnvelope].
var envelopes = []*envelope{
	snsEnvelope,
	{
		name:     "EventBridge",
		marker:   `-type"`,
		required: map[string]string{`"id"`: `"`, `"detail-type"`: `"`, `"source"`: `"`, `"detail"`: ""},
		perSend:  []string{"id", "time", "replay-name"},
		fix: `use WithKey with a function that returns the producer's own event ID from the envelope's "detail", ` +
			`or the envelope's "id" if there's none`,
	},
	{
		name:     "MassTransit",
		marker:   `urn:message:`,
		required: map[string]string{`"messageId"`: `"`, `"messageType"`: `"urn:message:`, `"message"`: ""},
		perSend: []string{
			"messageId", "requestId", "correlationId", "conversationId", "initiatorId", "sourceAddress",
			"destinationAddress", "responseAddress", "faultAddress", "expirationTime", "sentTime", "headers", "host",
		},
		fix: `use WithKey with a function that returns the envelope's "messageId", ` +
			"and have the producer keep its MessageId when it publishes an event again",
	},
}

// findEnvelope returns the envelope that payload consists of, or nil.
func findEnvelope(payload []byte) *envelope {
	for _, e := range envelopes {
		if e.matches(payload) {
			return e
		}
	}
	return nil
}

// withoutSendingDetails returns form, a form of payload, without the parts of an envelope that change
// with each send. It may overwrite form.
func withoutSendingDetails(form canonical.Form, payload []byte) canonical.Form {
	if !form.MayBeEnvelope {
		return form
	}
	if e := findEnvelope(payload); e != nil {
		return form.Without(e.perSend)
	}
	return form
}

func (e *envelope) matches(payload []byte) bool {
	if !bytes.Contains(payload, []byte(e.marker)) {
		return false
	}

	found := make(map[string]bool)
	isObject := visitMembers(canonical.TrimStart(payload), func(name, value []byte) {
		if part, ok := e.required[string(name)]; ok && bytes.Contains(value, []byte(part)) {
			found[string(name)] = true
		}
	})
	return isObject && len(found) == len(e.required)
}

// hasUUID reports whether msg's UUID was taken from its envelope, so that a resent copy will have
// the same one. Otherwise, the broker may have made it up for this copy, as SQS does.
func (e *envelope) hasUUID(msg *message.Message) bool {
	if e != snsEnvelope {
		// .NET ignores the case of a GUID.
		return containsString(msg.Payload, msg.UUID) || containsString(msg.Payload, strings.ToLower(msg.UUID))
	}

	var sns struct {
		MessageID  string                            `json:"MessageId"`
		Attributes map[string]struct{ Value string } `json:"MessageAttributes"`
	}

	// The error is ignored, because a field that can't be decoded just stays empty.
	_ = json.Unmarshal(canonical.TrimStart(msg.Payload), &sns)

	eventID := sns.Attributes[IDMetadata].Value
	return msg.UUID == cmp.Or(eventID, sns.MessageID) || msg.UUID == cmp.Or(eventID, sns.Attributes[uuidMetadata].Value)
}

// containsString reports whether JSON text has value as a string, provided that it needs no escapes.
func containsString(text []byte, value string) bool {
	return bytes.Contains(text, []byte(`"`+value+`"`))
}
