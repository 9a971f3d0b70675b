package idempotency_test

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// keepIDs is the option that the refusal names for a handler that has claims already.
var keepIDs = idempotency.WithKey(idempotency.FirstKey(idempotency.MetadataKey("event_id"), idempotency.UUIDKey))

// handle passes msg to a handler that writes one effect.
func (b *bundle) handle(msg *message.Message) error {
	_, err := b.Middleware.Middleware(createLabel)(msg)
	return err
}

// redeployed returns a middleware with other options on the same claims.
func (b *bundle) redeployed(t *testing.T, opts ...idempotency.Option) *bundle {
	t.Helper()
	next := setup(t, opts...)
	next.store.MemStore = b.store.MemStore
	return next
}

func snsEnvelope(messageID, attribute, value string) string {
	return fmt.Sprintf(`{"Type" : "Notification", "MessageId" : %q, "TopicArn" : "arn:aws:sns:eu-north-1:1:orders",
		"Message" : "{}", "MessageAttributes" : {%q : {"Type" : "String", "Value" : %q}}}`, messageID, attribute, value)
}

func TestOwnIDIsNotPassedOver(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		metadata message.Metadata
		payload  string
		wantFix  string
	}{
		"Event-Id":              {metadata: message.Metadata{"Event-Id": "secret"}, wantFix: `WithKey(MetadataKey("Event-Id"))`},
		"eventId":               {metadata: message.Metadata{"eventId": "E"}, wantFix: `WithKey(MetadataKey("eventId"))`},
		"X_EVENT_ID":            {metadata: message.Metadata{"X_EVENT_ID": "E"}, wantFix: `WithKey(MetadataKey("X_EVENT_ID"))`},
		"ce_id alone":           {metadata: message.Metadata{"ce_id": "E"}, wantFix: `WithKey(MetadataKey("ce_id"))`},
		"binary CloudEvent":     {metadata: message.Metadata{"ce-id": "E", "ce-source": "/s"}, wantFix: "WithKey(CloudEventKey)"},
		"structured CloudEvent": {payload: `{"specversion":"1.0","id":"secret","source":"/s"}`, wantFix: "WithKey(CloudEventKey)"},
		"SNS":                   {payload: snsEnvelope("secret", "color", "U"), wantFix: "RawMessageDelivery"},
		"SNS with event_id":     {payload: snsEnvelope("U", "event_id", "E"), wantFix: "RawMessageDelivery"},
		"EventBridge":           {payload: `{"id":"secret","detail-type":"Placed","source":"s","detail":{"Type":1}}`, wantFix: "EventBridge envelope"},
		"MassTransit":           {payload: "\ufeff" + `{"message":{},"messageType":["urn:message:A"],"messageId":"secret"}`, wantFix: "MassTransit envelope"},

		"EventBridge's ID is the UUID": {payload: `{"id":"U","detail-type":"Placed","source":"s","detail":{}}`},
		"the detail's ID is the UUID":  {payload: `{"id":"E","detail-type":"Placed","source":"s","detail":{"id":"U"}}`},
		"MassTransit's ID is the UUID": {payload: `{"messageId":"u","messageType":["urn:message:A"],"message":{}}`},
		"a chat message":               {payload: `{"messageId":"E","messageType":"text","message":"urn:message:A"}`},
		"an envelope as a field":       {payload: `{"event_id":"E","cause":{"id":"E","detail-type":"Placed","source":"s","detail":{}}}`},

		"ID is the UUID":            {metadata: message.Metadata{"Event-Id": "U", "ce_id": "E"}},
		"quoted ID is the UUID":     {metadata: message.Metadata{"ce_id": `"U"`}},
		"IDs that events may share": {metadata: message.Metadata{"Idempotency-Key": "K", "X-Idempotency-Key": "K", "message_id": "M", "Nats-Msg-Id": "N"}},
		"structured ID is the UUID": {payload: `{"specversion":"1.0","id":"U","source":"/s"}`},
		"SNS's ID is the UUID":      {payload: snsEnvelope("U", "color", "red")},
		"UUID is from the envelope": {payload: snsEnvelope("M", "_watermill_message_uuid", "U")},
		"event_id is set":           {metadata: message.Metadata{"event_id": "U", "ce_id": "E"}},
		"other IDs":                 {metadata: message.Metadata{"correlation_id": "C", "parent_event_id": "P", "eventId": "", "Event-Id": "null"}},
		"IDs in the payload":        {payload: `{"id":"E","source":"/s","MessageId":"M","TopicArn":"arn"}`},
	} {
		inBubble(t, name, func(t *testing.T) {
			newMessage := func() *message.Message {
				msg := message.NewMessage("U", []byte(test.payload))
				maps.Copy(msg.Metadata, test.metadata)
				return msg
			}
			b := setup(t, subscriber)

			err := b.handle(newMessage())

			if test.wantFix == "" {
				require.NoError(t, err)
				require.Len(t, b.store.Effects(), 1)
				return
			}
			require.ErrorIs(t, err, idempotency.ErrInvalidKey)
			require.ErrorContains(t, err, test.wantFix)
			require.NotContains(t, err.Error(), "secret")
			require.Empty(t, b.store.Effects())

			// Once the event has a claim under its UUID, a refusal would invite a replay under another ID.
			require.NoError(t, b.redeployed(t, subscriber, keepIDs).handle(newMessage()))
			require.NoError(t, b.handle(newMessage()))
			require.Equal(t, []idempotency.Outcome{idempotency.Refused, idempotency.Duplicate}, b.outcomes())
			require.Len(t, b.store.Effects(), 1)
		})
	}
}

func TestHeaderThatMayNotBeAnEventID(t *testing.T) {
	t.Parallel()
	ticket := message.NewMessage("ticket 1", nil)
	ticket.Metadata.Set("eventId", "concert 7")

	err := setup(t, subscriber).handle(ticket)

	require.Error(t, err)
	_, firstAdvice, _ := strings.Cut(err.Error(), "WithKey")
	require.True(t, strings.HasPrefix(firstAdvice, `(FirstKey(MetadataKey("event_id"), UUIDKey))`), err)
}

func TestNameThatLooksLikeAPlaceholder(t *testing.T) {
	t.Parallel()
	b := setup(t, subscriber)

	require.ErrorContains(t, b.handle(order("Nan")), `adds a prefix such as "id:" to this value`)
	require.NoError(t, b.handle(order("id:Nan")))
}

func TestOwnIDIsNotPassedOverInABatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := setupBatching(t)
		msgs := orders("a", "b", "c")
		msgs[1].Metadata = message.Metadata{"eventId": "b"}

		b.together(msgs...)

		require.Equal(t, []string{"lone", "a c"}, b.called())
		require.Equal(t, "ack nack ack", replies(msgs))
	})
}

func TestOwnIDBehindAByteOrderMark(t *testing.T) {
	t.Parallel()
	cloudEventFirst := idempotency.FirstKey(idempotency.CloudEventKey, idempotency.UUIDKey)
	for name, test := range map[string]struct {
		key           idempotency.KeyFunc
		payload, want string
	}{
		"passed over": {cloudEventFirst, eventWithBOM, "remove the byte order mark in the producer"},

		"no BOM":          {cloudEventFirst, `{"specversion":"1.0","id":"42","source":"/orders"}`, ""},
		"other JSON":      {cloudEventFirst, "\ufeff{}", ""},
		"CloudEventKey":   {idempotency.FirstKey(idempotency.MetadataKey("first"), idempotency.CloudEventKey), eventWithBOM, ""},
		"UUID goes first": {idempotency.FirstKey(idempotency.UUIDKey, idempotency.CloudEventKey), eventWithBOM, ""},
		"whole payload":   {func(msg *message.Message) (string, error) { return string(msg.Payload), nil }, eventWithBOM, ""},
	} {
		inBubble(t, name, func(t *testing.T) {
			err := setup(t, subscriber, idempotency.WithKey(test.key)).handle(message.NewMessage("U", []byte(test.payload)))

			if test.want == "" {
				require.NoError(t, err)
				return
			}
			require.ErrorIs(t, err, idempotency.ErrInvalidKey)
			require.ErrorContains(t, err, test.want)
		})
	}
}

func TestPlaceholderIDsAreRefused(t *testing.T) {
	t.Parallel()
	const zero = "00000000-0000-0000-0000-000000000000"
	placeholders := []string{
		zero, "{" + zero + "}", `"` + zero + `"`, "urn:uuid:" + zero, strings.Repeat("0", 32), strings.Repeat("0", 26),
		strings.Repeat("0", 24), fmt.Sprint([16]byte{}), "AAAAAAAAAAAAAAAAAAAAAA==",
		"null", "NULL", "(null)", "undefined", "None", "<nil>", "%!s(<nil>)", "NaN", "[object Object]", `""`, " ",
	}
	valid := []string{"0", "0000000000000000", "00000000-0000-0000-0000-000000000001", "nullable", "null-1"}

	for name, test := range map[string]struct {
		option  idempotency.Option
		message func(id string) *message.Message
	}{
		"event_id":   {subscriber, order},
		"UUID":       {subscriber, label},
		"Debezium":   {idempotency.WithDebezium(), func(id string) *message.Message { return withMetadata("{}", "id", id) }},
		"CloudEvent": {idempotency.WithKey(idempotency.CloudEventKey), func(id string) *message.Message { return withMetadata("", "ce_id", id, "ce_source", "/s") }},
		"own function": {
			idempotency.WithKey(func(msg *message.Message) (string, error) { return string(msg.Payload), nil }),
			func(id string) *message.Message { return withMetadata(id) },
		},
	} {
		inBubble(t, name, func(t *testing.T) {
			b := setup(t, idempotency.WithSubscriberID("null"), test.option)

			for _, id := range placeholders {
				require.ErrorIs(t, b.handle(test.message(id)), idempotency.ErrInvalidKey, id)
			}
			for _, id := range valid {
				require.NoError(t, b.handle(test.message(id)), id)
			}

			require.Len(t, b.store.Effects(), len(valid))
		})
	}
}

func TestFutureTimeIsUnknown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const guid = "5a0b0000-56b6-7050-a1d4-08d8f1a2b3c4" // As a version 7 UUID, it's from the year 5107.
		_, err := idempotency.EventTime(order(guid), guid)
		require.ErrorContains(t, err, "in the future")

		b := setup(t, subscriber, idempotency.WithReplayHorizon(time.Hour, idempotency.MetadataTime("at")))
		ahead := func(d time.Duration) error {
			return b.handle(withMetadata("", "event_id", d.String(), "at", time.Now().Add(d).Format(time.RFC3339)))
		}
		require.NoError(t, ahead(14*time.Hour))
		require.ErrorIs(t, ahead(25*time.Hour), idempotency.ErrTooOld)
	})
}

func TestMissingIDListsTheMetadata(t *testing.T) {
	t.Parallel()
	msg := label("")
	msg.Metadata = message.Metadata{"token": "secret", "eventId": "E"}

	_, err := setup(t, subscriber).Middleware.Middleware(createLabel)(msg)

	require.ErrorIs(t, err, idempotency.ErrMissingKey)
	require.ErrorContains(t, err, `["eventId" "token"]`)
	require.NotContains(t, err.Error(), "secret")
}
