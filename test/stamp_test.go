package idempotency_test

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/google/uuid"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

func TestWithOutgoingIDs(t *testing.T) {
	t.Parallel()

	// The claims of other services have these IDs, so the format must never change.
	inBubble(t, "CountsEachKindOfMessage", func(t *testing.T) {
		named := func(name string) *message.Message {
			msg := label(watermill.NewUUID())
			msg.Metadata.Set("name", name)
			return msg
		}

		sent := sentFor(t, orderEvent("1", "A"), named("Created"), named("Booked"), named("Created"))

		idOf := func(role string) string { return idempotency.ShortKey("shipping\x001\x00\x00false\x00\x00" + role) }
		require.Equal(t, []string{idOf("Created\x001"), idOf("Booked\x001"), idOf("Created\x002")}, metadataOf(sent, "event_id"))
	})

	inBubble(t, "IsStableWhicheverGeneratorMakesTheUUID", func(t *testing.T) {
		want := metadataOf(sentFor(t, orderEvent("1", "A"), label("")), "event_id")
		require.NotEmpty(t, want[0])

		newV7 := func() string { return uuid.Must(uuid.NewV7()).String() }
		for _, generate := range []func() string{watermill.NewUUID, watermill.NewULID, watermill.NewShortUUID, newV7} {
			for range 200 {
				sent := sentFor(t, orderEvent("1", "A"), label(generate()))
				require.Equal(t, want, metadataOf(sent, "event_id"), sent[0].UUID)
			}
		}
	})

	inBubble(t, "KeepsAChosenID", func(t *testing.T) {
		eventID, orderID, paymentID := watermill.NewUUID(), watermill.NewUUID(), watermill.NewUUID()
		withID := label(watermill.NewUUID())
		withID.Metadata.Set("event_id", "own")

		sent := sentFor(t, orderEvent(eventID, orderID), withID,
			label("order-7-shipped"), label(idempotency.ShortKey("order-7")), label(eventID), label(orderID),
			message.NewMessage(paymentID, []byte(`{"payment":"`+paymentID+`"}`)))

		require.Equal(t, []string{"own", "", "", "", "", ""}, metadataOf(sent, "event_id"))
	})

	inBubble(t, "DoesNotChangeAMessageThatTheHandlerReuses", func(t *testing.T) {
		reused := label(watermill.NewUUID())

		first, second := sentFor(t, orderEvent("1", "A"), reused), sentFor(t, orderEvent("2", "B"), reused)

		require.NotEqual(t, metadataOf(first, "event_id"), metadataOf(second, "event_id"))
		require.Equal(t, []string{"B"}, metadataOf(second, "order_id"))
		require.Empty(t, reused.Metadata)
	})
}

func TestWithOrderingKey(t *testing.T) {
	t.Parallel()

	inBubble(t, "PassesTheKeyOnUnlessAMessageHasItsOwn", func(t *testing.T) {
		own, unordered, fromContext := label("own"), label("unordered"), label("from-context")
		own.Metadata.Set("order_id", "B")
		unordered.Metadata.Set("order_id", "")
		fromContext.SetContext(idempotency.ContextWithOrderingKey(t.Context(), "C"))

		sent := sentFor(t, orderEvent("1", "A"), &message.Message{UUID: "bare"}, own, unordered, fromContext)

		require.Equal(t, []string{"A", "B", "", "C"}, metadataOf(sent, "order_id"))
	})

	inBubble(t, "IgnoresTheContextOfTheEventsProducer", func(t *testing.T) {
		event := orderEvent("1", "A")
		event.SetContext(idempotency.ContextWithOrderingKey(context.Background(), "B"))

		sent, err := stamping(t).Middleware(func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{message.NewMessageWithContext(msg.Context(), "label", nil)}, nil
		})(event)

		require.NoError(t, err)
		require.Equal(t, []string{"A"}, metadataOf(sent, "order_id"))
	})

	inBubble(t, "RefusesANameThatCannotOrderEvents", func(t *testing.T) {
		for _, name := range []string{"", idempotency.EventIDMetadata} {
			_, err := idempotency.New(idempotencytest.NewMemStore(), idempotency.WithSubscriberID("shipping"), idempotency.WithOrderingKey(name))
			require.ErrorContains(t, err, "WithOrderingKey")
		}
	})
}

func stamping(t *testing.T) *idempotency.Middleware {
	t.Helper()
	idem, err := idempotency.New(idempotencytest.NewMemStore(), idempotency.WithSubscriberID("shipping"),
		idempotency.WithOrderingKey("order_id"), idempotency.WithOutgoingIDs(), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	return idem
}

// sentFor has a handler on a new store return messages for event, and returns what would be published.
func sentFor(t *testing.T, event *message.Message, messages ...*message.Message) []*message.Message {
	t.Helper()
	sent, err := stamping(t).Middleware(func(*message.Message) ([]*message.Message, error) { return messages, nil })(event)
	require.NoError(t, err)
	return sent
}

func orderEvent(eventID, orderID string) *message.Message {
	event := message.NewMessage(eventID, nil)
	event.Metadata.Set("order_id", orderID)
	return event
}

func metadataOf(messages []*message.Message, name string) []string {
	values := make([]string, len(messages))
	for i, msg := range messages {
		values[i] = msg.Metadata.Get(name)
	}
	return values
}
