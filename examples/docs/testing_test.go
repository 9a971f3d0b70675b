//go:build docs

package docs

import (
	"context"
	"os"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The guide "Test your handler" uses these variables.
var (
	server = os.Getenv(string(servers.PostgreSQL))
	s      *idempotencytest.Service
)

func newService(ctx context.Context, pool *pgxpool.Pool, publisher message.Publisher, subscriber message.Subscriber) (*message.Router, error) {
	if _, err := pool.Exec(ctx, "create table if not exists label (order_id text)"); err != nil {
		return nil, err
	}
	store, err := postgres.Open(ctx, pool)
	if err != nil {
		return nil, err
	}
	idem, err := idempotency.New(store, idempotency.WithLogger(watermill.NopLogger{}))
	if err != nil {
		return nil, err
	}
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	if err != nil {
		return nil, err
	}
	idem.Install(router)
	router.AddHandler("create-label", "orders", parking.Subscriber("shipping.create-label", subscriber), "labels", publisher, func(msg *message.Message) ([]*message.Message, error) {
		_, err := store.DB().Exec(msg.Context(), "insert into label values ($1)", string(msg.Payload))
		return []*message.Message{message.NewMessage(watermill.NewUUID(), msg.Payload)}, err
	})
	return router, nil
}

// TestMain lets the test binary be a consumer of [TestOwnTable].
func TestMain(m *testing.M) {
	if version := os.Getenv(versionVariable); version != "" {
		consume(version)
	}
	os.Exit(m.Run())
}
