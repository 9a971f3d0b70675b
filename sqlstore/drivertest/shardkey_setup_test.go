package drivertest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// The vindex hash puts these customers on the shards -80 and 80-.
const lowCustomer, highCustomer = "1", "4"

var byCustomer = sqlstore.WithShardKey(func(msg *message.Message) string { return msg.Metadata.Get("customer_id") })

// shardedKeyspace lets tests take turns.
var shardedKeyspace sync.Mutex

// twoShards empties a keyspace and applies the VSchema of the guide, after replacing the pairs of texts in it.
func twoShards(t *testing.T, options string, replacements ...string) *sql.DB {
	t.Helper()
	address := os.Getenv("IDEMPOTENCY_VITESS_URL")
	if address == "" {
		t.Skip("run make vitess")
	}
	shardedKeyspace.Lock()
	t.Cleanup(shardedKeyspace.Unlock)
	db := openDB(t, "mysql", address+"numbers?"+options, 16)
	sqltest.Backend{Pool: db}.Exec(t, `drop table if exists idempotency_schema, idempotency_claim, idempotency_produced_message,
		idempotency_call, idempotency_failure, label, item, note`)

	guide, err := os.ReadFile("../../docs/guides/vitess.md")
	require.NoError(t, err)
	vschema := string(regexp.MustCompile("(?s)```json(.*?)```").FindSubmatch(guide)[1])
	// A new name shows when vtgate has this VSchema.
	name := "v" + rand.Text()
	vschema = strings.ReplaceAll(strings.NewReplacer(replacements...).Replace(vschema), `"customer"`, `"`+name+`"`)
	out, err := exec.CommandContext(t.Context(), "../../integration/vitess/cluster.sh", "ctl", "ApplyVSchema", "--vschema", vschema, "numbers").CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Eventually(t, func() bool {
		var got, other string
		return db.QueryRowContext(t.Context(), "show vschema vindexes from label").Scan(&other, &got, &other, &other, &other) == nil && got == name
	}, time.Minute, 10*time.Millisecond)
	return db
}

// shop is a service whose rows are sharded by customer.
type shop struct{ sqltest.Backend }

func openShop(t *testing.T, db *sql.DB, customerType string) shop {
	t.Helper()
	require.NoError(t, sqlstore.Migrate(t.Context(), db, sqlstore.MySQL(), byCustomer))
	store, err := sqlstore.New(t.Context(), db, sqlstore.MySQL(), byCustomer)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
	s := shop{sqltest.Backend{Store: store, Pool: db}}
	s.Exec(t, "create table label (customer_id "+customerType+", name blob)")
	return s
}

// deliver runs the handler for one message, without retries.
func (s shop) deliver(t *testing.T, eventID, customer string, handler message.HandlerFunc, opts ...idempotency.Option) ([]*message.Message, error) {
	t.Helper()
	opts = append(opts, idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	idem, err := idempotency.New(s.Store, opts...)
	require.NoError(t, err)
	msg := message.NewMessage(eventID, nil)
	msg.Metadata.Set("customer_id", customer)
	defer msg.Nack()
	return idem.Middleware(handler)(msg)
}

// process delivers a message to [shop.createLabel], and returns the UUID of the produced message.
func (s shop) process(t *testing.T, eventID, customer string, opts ...idempotency.Option) string {
	t.Helper()
	produced, err := s.deliver(t, eventID, customer, s.createLabel, opts...)
	require.NoError(t, err)
	require.Len(t, produced, 1)
	return produced[0].UUID
}

func (s shop) createLabel(msg *message.Message) ([]*message.Message, error) {
	return []*message.Message{message.NewMessage(rand.Text(), nil)}, s.insert(msg.Context(), msg.Metadata.Get("customer_id"), msg.UUID)
}

const insertLabel = "insert into label (customer_id, name) values (?, ?)"

func (s shop) insert(ctx context.Context, customer any, name string) error {
	_, err := s.DB().ExecContext(ctx, insertLabel, customer, name)
	return err
}

func (s shop) requireRows(t *testing.T, want int, table string) {
	t.Helper()
	var got int
	require.NoError(t, s.Pool.QueryRowContext(t.Context(), "select count(*) from "+table).Scan(&got))
	require.Equal(t, want, got, "rows of %s", table)
}
