//go:build docs

package docs

import (
	"context"
	"os"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The testing guide uses this variable.
var server = os.Getenv(string(servers.PostgreSQL))

// applyMigrations stands for the reader's migration tool.
func applyMigrations(ctx context.Context, dsn string) error {
	pool, err := pgxpool.New(ctx, dsn)
	if err != nil {
		return err
	}
	defer pool.Close()
	if _, err := postgres.Open(ctx, pool); err != nil {
		return err
	}
	_, err = pool.Exec(ctx, "create table stock (sku text primary key, n int); create table parcel (order_id text)")
	return err
}

type parcels interface {
	Create(ctx context.Context, orderID string) error
}

// newParcelRouter stands for the wiring of the reader's service.
func newParcelRouter(store idempotency.Store, subscriber message.Subscriber, repository parcels) (*message.Router, error) {
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""))
	if err != nil {
		return nil, err
	}
	router := message.NewDefaultRouter(nil)
	idem.Install(router)
	router.AddConsumerHandler("create-parcel", "orders", parking.Wrap(subscriber, parking.WithoutOrder()), func(msg *message.Message) error {
		return repository.Create(msg.Context(), string(msg.Payload))
	})
	return router, nil
}

type fakeParcels struct{ orders []string }

func (f *fakeParcels) Create(_ context.Context, orderID string) error {
	f.orders = append(f.orders, orderID)
	return nil
}

type announcer struct{ publisher message.Publisher }

func newAnnouncer(publisher message.Publisher) announcer { return announcer{publisher} }

func (a announcer) Create(ctx context.Context, orderID string) error {
	return a.publisher.Publish("parcels", message.NewMessageWithContext(ctx, idempotency.OutgoingID(ctx, "parcel-created"), []byte(orderID)))
}

type storedParcels struct {
	db      *postgres.DB
	carrier func(key, orderID string)
}

func newParcels(db *postgres.DB, carrier func(key, orderID string)) storedParcels {
	return storedParcels{db, carrier}
}

func (p storedParcels) Create(ctx context.Context, orderID string) error {
	if _, err := p.db.Exec(ctx, "update stock set n = n - 1 where sku = 'A'"); err != nil {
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
