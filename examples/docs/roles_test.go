//go:build docs

package docs

import (
	"context"
	"errors"
	"os"
	"regexp"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
)

// The replay runbook computes the IDs of a handler's messages in SQL. It misses every message whose ID it gets wrong.
func TestReplayScriptComputesTheGeneratedIDs(t *testing.T) {
	t.Parallel()
	store := idempotencytest.NewMemStore()
	broker := idempotencytest.NewBroker(t, store)
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."), idempotency.WithOutgoingIDs())
	require.NoError(t, err)
	publisher, err := outbox.Open(t.Context(), idem, broker)
	require.NoError(t, err)
	send := func(ctx context.Context, metadata message.Metadata) error {
		msg := message.NewMessageWithContext(ctx, watermill.NewUUID(), nil)
		msg.Metadata = metadata
		return publisher.Publish("labels", msg)
	}

	router := newPlainRouter(t)
	idem.Install(router)
	router.AddConsumerHandler("create-label", "orders", parking.Wrap(broker), func(msg *message.Message) error {
		ctx := msg.Context()
		if msg.UUID == "declined" {
			announceFailure := func(ctx context.Context, _ error) error { return send(ctx, nil) }
			return errors.Join(idempotency.OnFinalFailure(ctx, announceFailure), idempotency.Permanent(errors.New("declined")))
		}
		return errors.Join(send(ctx, nil), send(ctx, nil), send(ctx, message.Metadata{"name": "main.LabelCreated"}),
			send(ctx, message.Metadata{idempotency.EventIDMetadata: idempotency.OutgoingID(ctx, "item#1")}))
	})
	broker.Start(router)
	broker.Deliver("orders", message.NewMessage("placed", nil), message.NewMessage("declined", nil))

	script, err := os.ReadFile("../../docs/recovery/list-outgoing.sql")
	require.NoError(t, err)
	conn, err := newPool(t, "select").Acquire(t.Context())
	require.NoError(t, err)
	defer conn.Release()
	_, err = conn.Exec(t.Context(), regexp.MustCompile(`(?s)create function.*\$\$;`).FindString(string(script)))
	require.NoError(t, err)

	roles := [][2]string{
		{"placed", "labels#1"},
		{"placed", "labels#2"},
		{"placed", "labels#main.LabelCreated#1"},
		{"placed", "item#1"},
		{"declined", "labels#1"},
	}
	published := broker.Published("labels")
	require.Len(t, published, len(roles))
	for i, role := range roles {
		const list = "select array_agg(pg_temp.outgoing_id('shipping.create-label', $1, encoded)::text) from pg_temp.encode_role($2) encoded"
		var ids []string
		require.NoError(t, conn.QueryRow(t.Context(), list, role[0], role[1]).Scan(&ids))
		require.Contains(t, ids, published[i].Metadata.Get(idempotency.EventIDMetadata), role)
	}
}
