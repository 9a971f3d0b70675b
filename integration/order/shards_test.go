package order_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/brokers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/shards"
)

// The service starts while only one of four tenants has a database that answers.
func TestShardsInTrouble(t *testing.T) {
	t.Parallel()
	const eventsEach, keysEach = 30, 10
	for name, broker := range brokers.Keyed {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			outage, repair := context.WithCancel(t.Context())
			defer repair()
			store, pools := troubledShards(outage, t)
			topic := "shards-" + watermill.NewShortUUID()
			subscriber, err := broker.Subscriber(brokers.Group{Name: topic, AtOnce: 2})
			require.NoError(t, err)
			require.NoError(t, subscriber.SubscribeInitialize(topic))
			publisher, err := broker.Publisher()
			require.NoError(t, err)
			for number := range eventsEach {
				for _, tenant := range []string{"down", "silent", "unknown", "healthy"} {
					msg := message.NewMessage(fmt.Sprint(tenant, "/", number), fmt.Append(nil, number))
					msg.Metadata.Set(brokers.KeyMetadata, fmt.Sprint(tenant, number%keysEach))
					require.NoError(t, publisher.Publish(topic, msg))
				}
			}
			require.NoError(t, publisher.Close())

			consumeShards(t, store, topic, subscriber)
			await(t, pools["healthy"], eventsEach)
			repair()

			for _, pool := range pools {
				await(t, pool, eventsEach)
				var effects, doubled, disordered int
				require.NoError(t, pool.QueryRow(t.Context(), judge).Scan(&effects, &doubled, &disordered))
				require.Equal(t, []int{eventsEach, 0, 0}, []int{effects, doubled, disordered})
			}
		})
	}
}

func tenantOf(id string) string {
	tenant, _, _ := strings.Cut(id, "/")
	return tenant
}

// troubledShards also returns pools that the outage does not affect.
//
//nolint:contextcheck // The pools outlast the outage.
func troubledShards(outage context.Context, t *testing.T) (*shards.Store, map[string]*pgxpool.Pool) {
	t.Helper()
	tenants, direct, affected := []string{"down", "silent", "healthy"}, map[string]*pgxpool.Pool{}, map[string]*pgxpool.Pool{}
	for _, tenant := range tenants {
		direct[tenant] = open(t, pgtest.Schema(t))
		config := direct[tenant].Config()
		config.MaxConns = 3
		config.ConnConfig.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
			if tenant == "down" && outage.Err() == nil {
				return nil, errors.New("connection refused")
			}
			if tenant == "silent" {
				<-outage.Done()
			}
			return new(net.Dialer).DialContext(ctx, network, address)
		}
		affected[tenant] = pgtest.Open(t, config)
	}
	store, err := shards.NewLazy(tenants, func(ctx context.Context, tenant string) (shards.Shard, error) {
		return postgres.New(ctx, affected[tenant])
	}, tenantOf)
	require.NoError(t, err)
	return store, direct
}

func consumeShards(t *testing.T, store *shards.Store, topic string, subscriber message.Subscriber) {
	t.Helper()
	idem, err := idempotency.New(store, idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	require.NoError(t, err)
	idem.Install(router)
	router.AddConsumerHandler(topic, topic, subscriber, func(msg *message.Message) error {
		shard, err := store.Shard(msg.Context(), tenantOf(msg.UUID))
		if err != nil {
			return err
		}
		_, err = shard.(*postgres.Store).DB().Exec(msg.Context(), "insert into effect (event_key, number) values ($1, $2::text::int)",
			msg.Metadata.Get(brokers.KeyMetadata), string(msg.Payload))
		return err
	})
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(context.WithoutCancel(t.Context())) }()
	t.Cleanup(func() { require.NoError(t, errors.Join(router.Close(), <-stopped, subscriber.Close())) })
}
