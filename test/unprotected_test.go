package idempotency_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

func TestUnusedID(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		metadata message.Metadata
		payload  string
		key      idempotency.KeyFunc
		wantKey  string
	}{
		"Event-Id":              {metadata: message.Metadata{"Event-Id": "E"}, wantKey: `MetadataKey("Event-Id")`},
		"eventId":               {metadata: message.Metadata{"eventId": "E"}, wantKey: `MetadataKey("eventId")`},
		"X_EVENT_ID":            {metadata: message.Metadata{"X_EVENT_ID": "E"}, wantKey: `MetadataKey("X_EVENT_ID")`},
		"ce_id alone":           {metadata: message.Metadata{"ce_id": "E"}, wantKey: `MetadataKey("ce_id")`},
		"binary CloudEvent":     {metadata: message.Metadata{"ce-id": "E", "ce-source": "/s"}, wantKey: "CloudEventKey"},
		"structured CloudEvent": {payload: `{"specversion":"1.0","id":"E","source":"/s"}`, wantKey: "CloudEventKey"},

		"ID is the UUID":            {metadata: message.Metadata{"Event-Id": "U", "ce_id": "E"}},
		"IDs that events may share": {metadata: message.Metadata{"Idempotency-Key": "K", "X-Idempotency-Key": "K", "message_id": "M", "Nats-Msg-Id": "N"}},
		"structured ID is the UUID": {payload: `{"specversion":"1.0","id":"U","source":"/s"}`},
		"event_id is set":           {metadata: message.Metadata{"event_id": "U", "ce_id": "E"}},
		"key is chosen":             {metadata: message.Metadata{"Event-Id": "E"}, key: idempotency.UUIDKey},
		"other IDs":                 {metadata: message.Metadata{"correlation_id": "C", "parent_event_id": "P", "trace_id": "T", "eventId": ""}},
	} {
		inBubble(t, name, func(t *testing.T) {
			b := setup(t, subscriber)
			if test.key != nil {
				b = setup(t, subscriber, idempotency.WithKey(test.key))
			}

			for range 2 {
				msg := message.NewMessage("U", []byte(test.payload))
				msg.Metadata = test.metadata
				_, err := b.Middleware.Middleware(createLabel)(msg)
				require.NoError(t, err)
			}

			require.Equal(t, "U", b.observed()[0].Key.EventID)
			if test.wantKey == "" {
				require.Empty(t, b.logs.All())
				return
			}
			require.Len(t, b.logs.All(), 1)
			require.Contains(t, b.logs.All()[0], "use WithKey("+test.wantKey+")")
		})
	}

	for name, test := range map[string]struct {
		option idempotency.Option
		lines  int
	}{"OneSubscriber": {subscriber, 1}, "TwoSubscribers": {idempotency.WithSubscriberPrefix("shop."), 2}} {
		inBubble(t, name, func(t *testing.T) {
			b, r := setup(t, test.option), newRouter(t)
			b.Install(r.Router, "label", "bill")
			r.addConsumer("label", "orders", createLabel)
			r.addConsumer("bill", "payments", createLabel)
			r.start(t)

			for _, topic := range []string{"orders", "payments"} {
				msg := label(topic)
				msg.Metadata.Set("eventId", "E")
				r.publish(t, topic, msg)
			}

			require.Len(t, b.logs.All(), test.lines)
		})
	}
}

func TestUnusedIDOfALaterPayload(t *testing.T) {
	t.Parallel()
	const event = `{"specversion":"1.0","id":"42","source":"/orders"}`
	cloudEventFirst := idempotency.WithKey(idempotency.FirstKey(idempotency.CloudEventKey, idempotency.UUIDKey))
	for name, test := range map[string]struct {
		option        idempotency.Option
		payload, want string
	}{
		"default key": {subscriber, event, "use WithKey(CloudEventKey)"},
		"BOM":         {cloudEventFirst, eventWithBOM, "remove the byte order mark in the producer"},

		"no BOM":               {cloudEventFirst, event, ""},
		"BOM, other JSON":      {cloudEventFirst, "\ufeff{}", ""},
		"BOM, CloudEventKey":   {idempotency.WithKey(idempotency.FirstKey(idempotency.MetadataKey("first"), idempotency.CloudEventKey)), eventWithBOM, ""},
		"BOM, UUID goes first": {idempotency.WithKey(idempotency.FirstKey(idempotency.UUIDKey, idempotency.CloudEventKey)), eventWithBOM, ""},
	} {
		inBubble(t, name, func(t *testing.T) {
			b := setup(t, subscriber, test.option)
			first := label("A")
			first.Metadata.Set("first", "A")

			for _, msg := range []*message.Message{first, message.NewMessage("B", []byte(test.payload)), message.NewMessage("C", []byte(test.payload))} {
				_, err := b.Middleware.Middleware(createLabel)(msg)
				require.NoError(t, err)
			}

			if test.want == "" {
				require.Empty(t, b.logs.All())
				return
			}
			require.Len(t, b.logs.All(), 1)
			require.Contains(t, b.logs.All()[0], test.want)
		})
	}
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
