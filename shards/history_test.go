package shards_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/shards"
)

// market is a service with the shards acme and globex, whose orders involve both.
type market struct {
	t        *testing.T
	store    *shards.Store
	idem     *idempotency.Middleware
	pools    map[string]*pgxpool.Pool
	networks map[string]*nettest.Network
}

func newMarket(t *testing.T) *market {
	t.Helper()

	m := &market{t: t, pools: map[string]*pgxpool.Pool{}, networks: map[string]*nettest.Network{"acme": {}, "globex": {}}}
	all := map[string]shards.Shard{}
	for tenant, network := range m.networks {
		config := pgtest.Config(t, 4)
		config.ConnConfig.RuntimeParams["search_path"], config.ConnConfig.DialFunc = pgtest.Schema(t), network.DialContext
		m.pools[tenant] = pgtest.Open(t, config)

		store, err := postgres.Open(t.Context(), m.pools[tenant])
		require.NoError(t, err)
		all[tenant] = store
	}

	var err error
	m.store, err = shards.New(all, tenantOf)
	require.NoError(t, err)
	m.idem, err = idempotency.New(m.store,
		idempotency.WithSubscriberID("shipping"), idempotency.WithOrderingKey("order_id"), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)

	// The middleware does this itself only on a router.
	require.NoError(t, stores.SaveKeyName(t.Context(), m.store, "order_id"))
	return m
}

// process makes a call for each operation key, and returns the IDs of the new steps.
func (m *market) process(order, eventID string, operationKeys ...string) (ids []string) {
	m.t.Helper()

	capture := idempotency.Call[int, int]{Name: "capture", Do: func(context.Context, string, int) (int, error) { return 0, nil }}
	msg := message.NewMessage(eventID, nil)
	msg.Metadata.Set("order_id", order)
	defer msg.Ack()

	_, err := m.idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		for _, key := range operationKeys {
			if _, err := capture.Once(msg.Context(), key, 5); err != nil {
				return nil, err
			}
		}
		return nil, nil
	})(msg)
	require.NoError(m.t, err)

	for _, key := range operationKeys {
		ids = append(ids, "capture/"+key)
	}
	return append(ids, eventID)
}

func (m *market) takeDown(tenant string) {
	m.networks[tenant].Down()
	m.pools[tenant].Reset()
}

func (m *market) search(text string) (string, error) {
	var out strings.Builder
	err := operator.Run(m.t.Context(), m.store, []string{"event", text}, nil, &out)
	return out.String(), err
}

func TestHistoryIsPagedAcrossShards(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		m := newMarket(t)

		// The order starts on one shard, continues on both, and ends on the other.
		var want []string
		for i := range 180 {
			tenants := []string{"acme", "globex"}
			if i >= 120 || i >= 60 && i%2 == 0 {
				tenants = []string{"globex", "acme"}
			}

			var calls []string
			if i%10 == 0 {
				calls = append(calls, fmt.Sprint(tenants[1], "/P-", i))
			}
			want = append(want, m.process("4711", fmt.Sprint(tenants[0], "/E-", i), calls...)...)
		}
		m.process("47110", "acme/other", "globex/other")

		pages, err := operatortest.ReadHistory(t.Context(), m.store, "4711")

		require.NoError(t, err)
		require.Len(t, pages, 3)
		require.Equal(t, want, operatortest.Subjects(pages))
		require.Empty(t, pages[0].Gaps)
	})
}

// The first page shows an uncertain call, however old it is, so no other page can be about it.
func TestUncertainCallMakesNoEmptyPage(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		m := newMarket(t)
		_, err := m.store.BeginCall(t.Context(), idempotency.CallIntent{
			Name: "capture", Key: "globex/P-1", Request: []byte("5"), Holder: "a", Event: keyOf("acme/first"), OrderingKey: "4711",
		})
		require.NoError(t, err)
		for i := range 50 {
			m.process("4711", fmt.Sprint("acme/E-", i))
		}

		pages, err := operatortest.ReadHistory(t.Context(), m.store, "4711")

		require.NoError(t, err)
		require.Len(t, pages, 1)
		require.Equal(t, "stuck", pages[0].Steps[0].Progress)
	})
}

func TestHistoryWithoutAShardGivesNoAllClear(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		const allClear, nothing = "Every recorded step has finished", "Nothing is recorded"
		m := newMarket(t)
		m.process("4711", "acme/1", "globex/P-1")
		m.process("4711", "globex/2", "acme/P-2")
		m.process("4712", "globex/3")
		out, err := m.search("4711")
		require.NoError(t, err)
		require.Contains(t, out, allClear)

		m.takeDown("globex")

		pages, err := operatortest.ReadHistory(t.Context(), m.store, "4711")
		require.ErrorContains(t, err, `shard "globex"`)
		require.Equal(t, []string{"acme/1", "capture/acme/P-2"}, operatortest.Subjects(pages))
		require.Equal(t, 1, strings.Count(err.Error(), "the ordering key's history"), err)
		require.NotEmpty(t, pages[0].Gaps)

		out, err = m.search("4711")
		require.ErrorContains(t, err, syscall.ECONNREFUSED.Error())
		require.Contains(t, out, "the search was incomplete")
		require.NotContains(t, out, allClear)

		// All of this order's steps are on the shard that's down.
		out, err = m.search("4712")
		require.ErrorContains(t, err, `shard "globex"`)
		require.NotContains(t, out, nothing)

		m.takeDown("acme")

		out, err = m.search("4711")
		require.Error(t, err)
		require.NotContains(t, out, nothing)
		require.NotContains(t, out, "WithOrderingKey")
	})
}

func TestRetentionClearsTheEventsOfCallsOnEveryShard(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		m := newMarket(t)
		// The shard globex has calls, but no claims.
		m.process("4711", "acme/1", "acme/P-1", "globex/P-1")
		for _, pool := range m.pools {
			_, err := pool.Exec(t.Context(), `update idempotency_call set begun_at = begun_at - interval '1 day';
				update idempotency_claim set claimed_at = claimed_at - interval '1 day'`)
			require.NoError(t, err)
		}
		young := m.process("4711", "acme/2", "globex/P-2")

		_, purgeErr := m.store.Purge(t.Context(), "shipping", time.Hour)

		pages, err := operatortest.ReadHistory(t.Context(), m.store, "4711")
		require.NoError(t, errors.Join(purgeErr, err))
		require.Equal(t, young, operatortest.Subjects(pages))
		for _, key := range []string{"acme/P-1", "globex/P-1"} {
			call, err := m.store.LookupCall(t.Context(), idempotency.CallID{Name: "capture", Key: key})
			require.NoError(t, err)
			require.NotNil(t, call.Answer)
			require.Zero(t, call.Event)
			require.Empty(t, call.OrderingKey)
		}
	})
}
