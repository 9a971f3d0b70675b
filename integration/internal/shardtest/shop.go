package shardtest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// The vindex hash puts these customers on the shards -80 and 80-.
const (
	LowCustomer  = "1"
	HighCustomer = "4"
)

// ByCustomer takes the shard key from the metadata.
var ByCustomer = sqlstore.WithShardKey(func(msg *message.Message) string { return msg.Metadata.Get("customer_id") })

// Shop is a service whose rows are sharded by customer.
type Shop struct{ sqltest.Backend }

// OpenShop creates the tables. customerType is the SQL type of the shard key.
func OpenShop(t *testing.T, db *sql.DB, customerType string) Shop {
	t.Helper()
	require.NoError(t, sqlstore.Migrate(t.Context(), db, sqlstore.MySQL(), ByCustomer))
	store, err := sqltest.NewStore(t.Context(), db, sqlstore.MySQL(), ByCustomer)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
	s := Shop{sqltest.Backend{Store: store, Pool: db, Dialect: sqlstore.MySQL()}}
	s.Exec(t, "create table label (customer_id "+customerType+", name blob)")
	return s
}

// Deliver runs the handler for one message, without retries.
func (s Shop) Deliver(t *testing.T, eventID, customer string, handler message.HandlerFunc, opts ...idempotency.Option) ([]*message.Message, error) {
	t.Helper()
	msg := message.NewMessage(eventID, nil)
	msg.Metadata.Set("customer_id", customer)
	defer msg.Nack()
	return s.middleware(t, opts...).Middleware(handler)(msg)
}

func (s Shop) middleware(t *testing.T, opts ...idempotency.Option) *idempotency.Middleware {
	t.Helper()
	opts = append(opts, idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	idem, err := idempotency.New(s.Store, append([]idempotency.Option{idempotency.WithSubscriberPrefix("")}, opts...)...)
	require.NoError(t, err)
	return idem
}

// Process delivers a message to [Shop.CreateLabel], and returns the UUID of the produced message.
func (s Shop) Process(t *testing.T, eventID, customer string, opts ...idempotency.Option) string {
	t.Helper()
	produced, err := s.Deliver(t, eventID, customer, s.CreateLabel, opts...)
	require.NoError(t, err)
	require.Len(t, produced, 1)
	return produced[0].UUID
}

// CreateLabel is a handler that inserts a label and produces a message.
func (s Shop) CreateLabel(msg *message.Message) ([]*message.Message, error) {
	return []*message.Message{message.NewMessage(rand.Text(), nil)}, s.Insert(msg.Context(), msg.Metadata.Get("customer_id"), msg.UUID)
}

// InsertLabel takes a customer and a name.
const InsertLabel = "insert into label (customer_id, name) values (?, ?)"

// Insert inserts a label through store.DB().
func (s Shop) Insert(ctx context.Context, customer any, name string) error {
	_, err := s.DB().ExecContext(ctx, InsertLabel, customer, name)
	return err
}

// RequireRows checks the number of rows in a table.
func (s Shop) RequireRows(t *testing.T, want int, table string) {
	t.Helper()
	var got int
	require.NoError(t, s.Pool.QueryRowContext(t.Context(), "select count(*) from "+table).Scan(&got))
	require.Equal(t, want, got, "rows of %s", table)
}
