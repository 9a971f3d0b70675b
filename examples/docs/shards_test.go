//go:build docs

package docs

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestEventsOfATenantKeepTheirIDs(t *testing.T) {
	t.Parallel()
	pool := newPool(t, labelTable)
	store, err := postgres.New(t.Context(), pool)
	require.NoError(t, err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping"), idempotency.WithKey(tenantEventID))
	require.NoError(t, err)
	deliver := func(uuid string, metadata message.Metadata) error {
		msg := message.NewMessage(uuid, nil)
		msg.Metadata = metadata
		_, err := idem.Middleware(func(*message.Message) ([]*message.Message, error) { return nil, nil })(msg)
		return err
	}

	require.NoError(t, deliver("1", message.Metadata{"tenant": "acme", "event_id": "E-1"}))
	require.NoError(t, deliver("2", message.Metadata{"tenant": "acme", "event_id": "E-1"}))
	require.NoError(t, deliver("3", message.Metadata{"tenant": "acme"}))
	require.ErrorIs(t, deliver("", message.Metadata{"tenant": "acme"}), idempotency.ErrMissingKey)
	require.ErrorIs(t, deliver("4", message.Metadata{}), idempotency.ErrMissingKey)

	require.Equal(t, "acme/3 acme/E-1", query(t, pool, "select string_agg(event_id, ' ' order by event_id) from idempotency_claim"))
}
