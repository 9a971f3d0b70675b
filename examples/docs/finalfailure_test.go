//go:build docs

package docs

import (
	"context"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestFailedOrderIsNeverShipped(t *testing.T) {
	t.Parallel()
	pool := newPool(t, "create table orders as select 'O-1' id, 'placed' status")
	store, err := postgres.New(t.Context(), pool)
	require.NoError(t, err)
	std := stdlib.OpenDBFromPool(pool)
	t.Cleanup(func() { require.NoError(t, std.Close()) })
	publisher, err := outbox.OpenPublisher(t.Context(), std, refusingPublisher{t})
	require.NoError(t, err)

	carrierErr := idempotency.Permanent(errors.New("no such address"))
	ship := shipOrder(store.DB(), publisher, func(ctx context.Context, _ string) error {
		_, err := store.DB().Exec(ctx, "update orders set status = 'shipped'")
		return errors.Join(err, carrierErr)
	})
	deliver := newHandler(t, store, func(msg *message.Message) error {
		msg.Metadata.Set("order_id", "O-1")
		return ship(msg)
	})

	require.NoError(t, deliver("placed/1", ""))
	carrierErr = nil
	require.NoError(t, deliver("placed/1", ""))

	require.Equal(t, "failed", query(t, pool, "select status from orders"))
	require.Equal(t, "1", query(t, pool, "select count(*)::text from idempotency_outbox"))
}
