//go:build docs

package docs

import (
	"context"
	"flag"
	"os"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The guide "Test your handler" uses these variables.
var (
	server = os.Getenv(pgtest.URLVariable)
	s      *idempotencytest.Service
)

func newService(ctx context.Context, pool *pgxpool.Pool, publisher message.Publisher, subscriber message.Subscriber) (*message.Router, error) {
	if _, err := pool.Exec(ctx, "create table if not exists label (order_id text)"); err != nil {
		return nil, err
	}
	if err := postgres.Migrate(ctx, pool); err != nil {
		return nil, err
	}
	store, err := postgres.New(ctx, pool)
	if err != nil {
		return nil, err
	}
	idem, err := idempotency.New(store, idempotency.WithLogger(watermill.NopLogger{}))
	if err != nil {
		return nil, err
	}
	if err := parking.Migrate(ctx, store); err != nil {
		return nil, err
	}
	lot, err := parking.New(ctx, store)
	if err != nil {
		return nil, err
	}
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	if err != nil {
		return nil, err
	}
	idem.Install(router)
	router.AddHandler("create-label", "orders", lot.Subscriber("create-label", subscriber), "labels", publisher, func(msg *message.Message) ([]*message.Message, error) {
		_, err := store.DB().Exec(msg.Context(), "insert into label values ($1)", string(msg.Payload))
		return []*message.Message{message.NewMessage(watermill.NewUUID(), msg.Payload)}, err
	})
	return router, nil
}

// TestMain skips the guide's own test, which needs a server, under -short. In some processes, it is a consumer of [TestOwnTable].
func TestMain(m *testing.M) {
	if version := os.Getenv(versionVariable); version != "" {
		consume(version)
	}
	flag.Parse()
	if testing.Short() {
		_ = flag.Set("test.skip", "^TestLabelIsCreatedOnce$")
	}
	os.Exit(m.Run())
}
