// Package shards checks that a shard whose database is down does not hold up the others. It needs PostgreSQL, Kafka and RabbitMQ.
package shards_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest/ordered"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/shards"
)

// The service starts while only one of four tenants has a database that answers.
func TestShardsInTrouble(t *testing.T) {
	t.Parallel()
	killtest.NeedBrokers(t)
	const eventsEach, keysEach = 30, 10
	for name, broker := range brokers.Keyed {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			run := killtest.Begin(t, 0)
			outage, repair := context.WithCancel(t.Context())
			defer repair()
			store, databases := troubledShards(outage, run)
			topic := killtest.NewName()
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
			run.AwaitQuery(databases["healthy"], eventsEach, ordered.Count)
			repair()

			for _, db := range databases {
				run.AwaitQuery(db, eventsEach, ordered.Count)
				run.Judge(eventsEach, ordered.Select, db)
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
func troubledShards(outage context.Context, run *killtest.Run) (*shards.Store, map[string]*sql.DB) {
	tenants, direct, affected := []string{"down", "silent", "healthy"}, map[string]*sql.DB{}, map[string]*pgxpool.Pool{}
	for _, tenant := range tenants {
		address, db := ordered.NewDatabase(run)
		direct[tenant] = db
		config := killtest.Must(pgxpool.ParseConfig(address))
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
		affected[tenant] = pgtest.Open(run, config)
	}
	store, err := shards.NewLazy(tenants, func(ctx context.Context, tenant string) (shards.Shard, error) {
		return postgres.New(ctx, affected[tenant])
	}, tenantOf)
	require.NoError(run, err)
	return store, direct
}

func consumeShards(t *testing.T, store *shards.Store, topic string, subscriber message.Subscriber) {
	t.Helper()
	router := killtest.NewRouter(store)
	router.AddConsumerHandler(topic, topic, subscriber, func(msg *message.Message) error {
		shard, err := store.Shard(msg.Context(), tenantOf(msg.UUID))
		if err != nil {
			return err
		}
		_, err = shard.(*postgres.Store).DB().Exec(msg.Context(), ordered.Insert, msg.Metadata.Get(brokers.KeyMetadata), string(msg.Payload))
		return err
	})
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(context.WithoutCancel(t.Context())) }()
	t.Cleanup(func() { require.NoError(t, errors.Join(router.Close(), <-stopped, subscriber.Close())) })
}
