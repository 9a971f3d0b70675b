package idempotency_test

import (
	"context"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

func TestOutgoingID(t *testing.T) {
	t.Parallel()

	// The claims of other services have these IDs, so the format must never change.
	inBubble(t, "KeepsItsFormat", func(t *testing.T) {
		require.Equal(t, "eb3397a2-70a4-8f1d-8aa8-6a130ff7977d", outgoingID(t, "shipping", message.NewMessage("order-7-placed", nil), "label-created"))
	})

	inBubble(t, "DiffersIfAnyPartDiffers", func(t *testing.T) {
		long, seen := strings.Repeat("x", idempotency.MaxEventIDLength), make(map[string]bool)
		for _, parts := range [][3]string{
			{"a", "b", "c"},
			{"x", "b", "c"},
			{"a", "x", "c"},
			{"a", "b", "x"},
			{"a/x", "b", "c"},
			{"a", "x/b", "c"},
			{"a", "x", "b/c"},
			{"ax", "b", "c"},
			{"a", "xb", "c"},
			{"a", "x", "bc"},
			{"a", "x", "b\x00c"},
			{"a", long, long},
		} {
			id := outgoingID(t, parts[0], message.NewMessage(parts[1], nil), parts[2])
			require.Len(t, id, 36)
			require.False(t, seen[id], parts)
			seen[id] = true
		}
	})

	inBubble(t, "DiffersBetweenTheSourcesOfCloudEvents", func(t *testing.T) {
		from := func(source string) string {
			msg := message.NewMessage("1", nil)
			msg.Metadata = message.Metadata{"ce_id": "1", "ce_source": source}
			return outgoingID(t, "shipping", msg, "created", idempotency.WithKey(idempotency.CloudEventKey))
		}
		require.NotEqual(t, from("shop"), from("app"))
	})

	inBubble(t, "IsTheSameInABatch", func(t *testing.T) {
		b := setupBatching(t)
		var got []string
		b.then = inBatches(func(batch []*message.Message) error {
			for _, msg := range batch {
				got = append(got, idempotency.OutgoingID(msg.Context(), "counted"))
			}
			return nil
		})

		b.together(orders("a", "b")...)

		alone := func(id string) string { return outgoingID(t, "count", message.NewMessage(id, nil), "counted") }
		require.Equal(t, []string{alone("a"), alone("b")}, got)
	})

	inBubble(t, "IsRandomOutsideOfAHandler", func(t *testing.T) {
		first, second := idempotency.OutgoingID(t.Context(), "created"), idempotency.OutgoingID(t.Context(), "created")
		require.NotEqual(t, first, second)
	})
}

func outgoingID(t *testing.T, subscriberID string, event *message.Message, role string, opts ...idempotency.Option) (id string) {
	t.Helper()
	idem, err := idempotency.New(idempotencytest.NewMemStore(), append(opts, idempotency.WithSubscriberID(subscriberID))...)
	require.NoError(t, err)
	_, err = idem.Middleware(idempotency.Handler(func(ctx context.Context, _ writer, _ *message.Message) ([]*message.Message, error) {
		id = idempotency.OutgoingID(ctx, role)
		return nil, nil
	}))(event)
	require.NoError(t, err)
	return id
}
