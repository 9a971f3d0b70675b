package shipping_test

import (
	"io"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/examples/shipping"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestLabelIsCreatedOnce(t *testing.T) {
	t.Parallel()
	logtest.Default() // The service starts often, and its log would fill the output.
	order := message.NewMessage("1", []byte("O-104"))
	order.Metadata.Set(idempotency.EventIDMetadata, "order-placed/O-104")

	idempotencytest.Run(t, pgtest.URL(t), func(s *idempotencytest.Service) *message.Router {
		pool, err := pgxpool.New(s.Context(), s.DSN)
		require.NoError(s, err)
		s.Cleanup(pool.Close)
		router, err := shipping.NewRouter(pool, "orders", s.Broker, io.Discard)
		require.NoError(s, err)
		return router
	}, order)
}
