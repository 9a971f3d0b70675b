package shards_test

import (
	"context"
	"errors"
	"hash/maphash"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/shards"
	"github.com/watermill-idempotency/idempotency/storetest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func TestStore(t *testing.T) {
	t.Parallel()
	storetest.Run(t, func(t *testing.T) storetest.Backend {
		t.Helper()
		stores, seed := map[string]shards.Shard{}, maphash.MakeSeed()
		for i := range 3 {
			stores[strconv.Itoa(i)] = idempotencytest.NewMemStore()
		}
		store, err := shards.New(stores, func(id string) string { return strconv.FormatUint(maphash.String(seed, id)%3, 10) })
		require.NoError(t, err)
		return storetest.Backend{
			Store: store,
			Write: func(_ context.Context, tx any, effect string) error { return tx.(*idempotencytest.MemTx).Write(effect) },
			Effects: func(context.Context) (map[string]int, error) {
				effects := make(map[string]int)
				for _, shard := range stores {
					for _, effect := range shard.(*idempotencytest.MemStore).Effects() {
						effects[effect]++
					}
				}
				return effects, nil
			},
			Abort: func(_ context.Context, tx any) error {
				tx.(*idempotencytest.MemTx).Abort(errors.New("a statement failed"))
				return nil
			},
		}
	})
}

func tenantOf(id string) string {
	tenant, _, _ := strings.Cut(id, "/")
	return tenant
}

// The tenants have a database each, and one of them is down.
func TestOutageOfOneShard(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		pools, stores, dbs := map[string]*pgxpool.Pool{}, map[string]shards.Shard{}, map[string]*postgres.DB{}
		networks := map[string]*nettest.Network{"acme": {}, "globex": {}}
		for tenant, network := range networks {
			config := pgtest.Config(t, 4)
			config.ConnConfig.Database, config.ConnConfig.DialFunc = pgtest.Database(t, ""), network.DialContext
			pools[tenant] = pgtest.Open(t, config)
			require.NoError(t, postgres.Migrate(t.Context(), pools[tenant]))
			store, err := postgres.New(t.Context(), pools[tenant])
			require.NoError(t, err)
			stores[tenant], dbs[tenant] = store, store.DB()
			_, err = pools[tenant].Exec(t.Context(), "create table label (order_id text)")
			require.NoError(t, err)
		}
		store, err := shards.New(stores, tenantOf)
		require.NoError(t, err)
		idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping"), idempotency.WithMaxHold(time.Nanosecond), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		failed := map[string]bool{}
		createLabel := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			_, err := dbs[tenantOf(msg.UUID)].Exec(msg.Context(), "insert into label values ($1)", msg.UUID)
			if !failed[msg.UUID] {
				failed[msg.UUID] = true
				return nil, errors.New("out of paper")
			}
			return nil, err
		})
		deliver := func(eventID string) (isAcked bool) {
			t.Helper()
			msg := message.NewMessage(eventID, nil)
			_, err := createLabel(msg)
			require.NoError(t, err)
			return msg.Ack()
		}
		labels := func(tenant string) (n int) {
			t.Helper()
			require.NoError(t, pools[tenant].QueryRow(t.Context(), "select count(*) from label").Scan(&n))
			return n
		}

		networks["globex"].Down()
		pools["globex"].Reset()
		require.True(t, deliver("acme/1"))
		require.True(t, deliver("acme/1"))
		require.False(t, deliver("globex/1"), "it goes back to the broker")
		require.False(t, deliver("initech/1"), "nobody has added the tenant yet")
		stats, err := store.Stats(t.Context())
		require.ErrorIs(t, err, syscall.ECONNREFUSED)
		require.Len(t, stats, 1, "of the shard that is not down")

		networks["globex"].Up()
		require.True(t, deliver("globex/1"))

		require.Equal(t, 1, labels("acme"))
		require.Equal(t, 1, labels("globex"))
	})
}

func TestNewRefusesMistakes(t *testing.T) {
	t.Parallel()

	_, err := shards.New(map[string]shards.Shard{"acme": nil}, nil)

	require.EqualError(t, err, "shards: New: the shard function must not be nil\nshard \"acme\" must not be nil")
}
