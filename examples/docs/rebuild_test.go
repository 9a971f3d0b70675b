//go:build docs

package docs

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestRebuildKeepsTheRowsIfAClaimWouldStay(t *testing.T) {
	t.Parallel()
	pool := newPool(t, "create table order_total (order_id text)")
	store, err := postgres.New(t.Context(), pool)
	require.NoError(t, err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping.order-totals"))
	require.NoError(t, err)
	msg := message.NewMessage("1", nil)
	_, err = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		_, err := store.DB().Exec(msg.Context(), "insert into order_total values ('O-104')")
		return []*message.Message{message.NewMessage("2", nil)}, err
	})(msg)
	require.NoError(t, err)
	msg.Nack()

	err = resetTotals(t.Context(), pool, store)

	require.Equal(t, "1 1", query(t, pool, "select (select count(*) from order_total) || ' ' || count(*) from idempotency_claim"))
	require.ErrorContains(t, err, "unpublished")
}
