//go:build docs

package docs

import (
	"context"
	"database/sql"
	"errors"
	"os"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The testing guide uses this variable.
var server = os.Getenv(string(servers.PostgreSQL))

// createTables stands for the reader's migration tool.
func createTables(t *testing.T, pool *pgxpool.Pool) {
	t.Helper()
	_, err := pool.Exec(t.Context(), "create table stock (n int); insert into stock values (100); create table parcel (order_id text)")
	require.NoError(t, err)
}

func countParcels(t *testing.T, pool *pgxpool.Pool) (count int) {
	t.Helper()
	require.NoError(t, pool.QueryRow(t.Context(), "select count(*) from parcel").Scan(&count))
	return count
}

type parcels interface {
	Create(ctx context.Context, orderID string) error
}

// newParcelRouter stands for the wiring of the reader's service.
func newParcelRouter(
	ctx context.Context, store idempotency.Store, pub message.Publisher, sub message.Subscriber, repository parcels,
) (*message.Router, error) {
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."),
		idempotency.WithOrderingKey("order_id"), idempotency.WithOutgoingIDs())
	if err != nil {
		return nil, err
	}
	publisher, err := outbox.Open(ctx, idem, pub)
	if err != nil {
		return nil, err
	}

	router := message.NewDefaultRouter(nil)
	idem.Install(router)
	router.AddConsumerHandler("create-parcel", "orders", parking.Wrap(sub), func(msg *message.Message) error {
		if len(msg.Payload) == 0 {
			return idempotency.Permanent(errors.New("the order has no ID"))
		}
		if err := repository.Create(msg.Context(), string(msg.Payload)); err != nil {
			return err
		}
		return publisher.Publish("parcels", message.NewMessageWithContext(msg.Context(), watermill.NewUUID(), msg.Payload))
	})
	return router, nil
}

type sqlParcels struct{ db *sql.DB }

func (p sqlParcels) Create(ctx context.Context, orderID string) error {
	_, err := p.db.ExecContext(ctx, "insert into parcel values (?)", orderID)
	return err
}

type storedParcels struct {
	db      *postgres.DB
	carrier func(key, orderID string)
}

func newParcels(db *postgres.DB, carrier func(key, orderID string)) storedParcels {
	return storedParcels{db, carrier}
}

func (p storedParcels) Create(ctx context.Context, orderID string) error {
	if _, err := p.db.Exec(ctx, "update stock set n = n - 1"); err != nil {
		return err
	}
	p.carrier("pickup/"+orderID, orderID)
	_, err := p.db.Exec(ctx, "insert into parcel values ($1)", orderID)
	return err
}

// TestMain lets the test binary be a consumer of [TestOwnTable].
func TestMain(m *testing.M) {
	if version := os.Getenv(versionVariable); version != "" {
		consume(version)
	}
	os.Exit(m.Run())
}
