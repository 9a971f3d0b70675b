//go:build docs

package docs

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const labelTable, countLabels = "create table label (order_id text)", "select count(*)::text from label"

func TestOutboxForwardsTheMessagesOfAHandler(t *testing.T) {
	t.Parallel()
	pool, broker := newPool(t, labelTable), gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	require.NoError(t, broker.Publish("orders", message.NewMessage("1", []byte("O-104"))))
	store, err := postgres.Open(ctx, pool)
	require.NoError(t, err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."))
	require.NoError(t, err)
	publisher, err := outbox.Open(ctx, idem, broker)
	require.NoError(t, err)
	defer func() { require.NoError(t, publisher.Shutdown()) }()
	router := newPlainRouter(t)
	idem.Install(router, "create-label")
	save := failOnce(store.DB())
	router.AddConsumerHandler("create-label", "orders", broker, func(msg *message.Message) error {
		return errors.Join(announce(publisher, msg), save(msg))
	})
	var labels string
	router.AddConsumerHandler("print-label", "labels", broker, func(*message.Message) error {
		labels = query(t, pool, countLabels)
		stop()
		return nil
	})

	require.NoError(t, router.Run(ctx))

	require.Equal(t, "1", labels)
}

func TestHTTPHandlerPublishesInATransactionOfGORM(t *testing.T) {
	t.Parallel()
	pool := newPool(t, "create table orders (id text unique initially deferred, event_id text, status text, version int)")
	store, err := sqlstore.Open(t.Context(), openDB(t, pool), sqlstore.PostgreSQL())
	require.NoError(t, err)
	orm, err := gorm.Open(gormpostgres.New(gormpostgres.Config{Conn: store.DB()}))
	require.NoError(t, err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."), idempotency.WithOrderingKey("order_id"))
	require.NoError(t, err)
	broker := idempotencytest.NewBroker(t, store)
	publisher, err := outbox.Open(t.Context(), idem, broker)
	require.NoError(t, err)
	defer func() { require.NoError(t, publisher.Shutdown()) }()
	router := newPlainRouter(t)
	idem.Install(router)
	router.AddConsumerHandler("create-label", "orders", broker, func(*message.Message) error { return nil })
	broker.Start(router)

	require.NoError(t, placeOrder(t.Context(), orm, publisher, "O-104"))
	require.Error(t, placeOrder(t.Context(), orm, publisher, "O-104"), "the commit fails after the message was published")

	broker.Wait()
	placed := broker.Published("orders")
	require.Len(t, placed, 1)
	require.Equal(t, "O-104", string(placed[0].Payload))
	require.Equal(t, "O-104", placed[0].Metadata.Get("order_id"))
}

func TestSharedRepositoryClearsItsCacheAfterTheCommit(t *testing.T) {
	t.Parallel()
	store, err := postgres.New(t.Context(), newPool(t, "create table price (sku text, cents int)"))
	require.NoError(t, err)
	var cache sync.Map
	isCached := func() bool { _, ok := cache.Load("A"); return ok }
	deliver := newHandler(t, store, func(msg *message.Message) error {
		err := setPrice(msg.Context(), store.DB(), &cache, "A", 2)
		require.False(t, isCached(), "the handler may read the price again")
		cache.Store("A", 1) // Another reader still sees the old price.
		return err
	})

	cache.Store("A", 1)
	require.NoError(t, deliver("1", ""))
	require.False(t, isCached())

	cache.Store("A", 2)
	require.NoError(t, setPrice(t.Context(), store.DB(), &cache, "A", 3))
	require.False(t, isCached(), "as for an HTTP handler")
}

func TestShutdownCommitsOnlyHandlersThatSucceed(t *testing.T) {
	t.Parallel()
	pool := newPool(t, labelTable)
	store, err := postgres.Open(t.Context(), pool)
	require.NoError(t, err)
	router, _ := newRouter(t, store)
	broker := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	poisonQueue, err := middleware.PoisonQueue(refusingPublisher{t}, "orders.dead")
	require.NoError(t, err)
	router.AddMiddleware(poisonQueue)
	ctx, interrupt := context.WithCancel(t.Context())
	written := make(chan error, 3)
	for name, finish := range map[string]func(context.Context) error{
		"succeeds": func(context.Context) error { <-ctx.Done(); return nil },
		"fails":    func(own context.Context) error { <-own.Done(); return own.Err() },
		"swallows": func(own context.Context) error { <-own.Done(); return nil },
	} {
		router.AddConsumerHandler(name, "orders", broker, func(msg *message.Message) error {
			_, err := store.DB().Exec(msg.Context(), "insert into label values ($1)", name)
			written <- err
			return finish(msg.Context())
		})
	}
	require.NoError(t, broker.Publish("orders", message.NewMessage("1", nil)))
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(ctx) }()
	for range cap(written) {
		require.NoError(t, await.Receive(t, written))
	}

	interrupt()

	require.NoError(t, await.Receive(t, stopped))
	require.Equal(t, "succeeds", query(t, pool, "select string_agg(order_id, ' ') from label"))
	require.Equal(t, "0", query(t, pool, "select count(*)::text from idempotency_failure"))
}

func TestHandlerWithoutCancelFinishesAfterTheGracePeriod(t *testing.T) {
	t.Parallel()
	pool, router := newPool(t, labelTable), newPlainRouter(t)
	broker := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	require.NoError(t, broker.Publish("orders", message.NewMessage("1", nil)))
	running, stop := context.WithCancel(t.Context())
	defer stop()
	db, err := protect(running, router, pool, "create-label", "watch")
	require.NoError(t, err)

	// Waiting for its own context would count as an interruption, so the handler waits for another's.
	isWatching, graceOver := make(chan struct{}), make(chan struct{})
	router.AddConsumerHandler("watch", "orders", broker, func(msg *message.Message) error {
		close(isWatching)
		<-msg.Context().Done()
		close(graceOver)
		return msg.Context().Err()
	})

	var labelsBeforeCommit string
	router.AddConsumerHandler("create-label", "orders", broker, func(msg *message.Message) error {
		ctx := context.WithoutCancel(msg.Context())
		<-isWatching
		stop()
		<-graceOver

		_, err := db.Exec(ctx, "insert into label (order_id) values ('O-104')")
		labelsBeforeCommit = query(t, pool, countLabels)
		return err
	})
	require.NoError(t, router.Run(running))

	require.Equal(t, "0", labelsBeforeCommit)
	require.Equal(t, "1", query(t, pool, countLabels))
}

func TestShutdownDoesNotDeadLetterUnprotectedEvents(t *testing.T) {
	t.Parallel()
	broker := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	require.NoError(t, broker.Publish("orders", message.NewMessage("1", nil)))
	running, stop := context.WithCancel(t.Context())
	defer stop()
	poisonQueue, err := newPoisonQueue(running, refusingPublisher{t})
	require.NoError(t, err)

	router := newPlainRouter(t)
	router.AddMiddleware(poisonQueue)
	var interrupted atomic.Pointer[message.Message]
	router.AddConsumerHandler("clear-cache", "orders", broker, func(msg *message.Message) error {
		interrupted.CompareAndSwap(nil, msg)
		stop()
		<-msg.Context().Done()
		return msg.Context().Err()
	})
	require.NoError(t, router.Run(running))

	await.Receive(t, interrupted.Load().Nacked())
}

// Two records without an ID have equal payloads. A second group reads them again, as after a crash before the commit of the offsets.
func TestKafkaPositionIdentifiesRecords(t *testing.T) {
	t.Parallel()
	brokers, topic := strings.Split(servers.Address(t, servers.Kafka), ","), "orders-"+watermill.NewShortUUID()
	brokertest.AwaitKafkaTopic(t, topic)
	publisher, _, err := kafkamessage.NewPubSub(kafkamessage.Config{Brokers: brokers})
	require.NoError(t, err)
	require.NoError(t, errors.Join(publisher.Publish(topic, message.NewMessage("", nil), message.NewMessage("", nil)), publisher.Close()))
	store, err := postgres.Open(t.Context(), newPool(t, labelTable))
	require.NoError(t, err)

	for _, want := range []idempotency.Outcome{idempotency.Processed, idempotency.Duplicate} {
		outcomes := make(chan idempotency.Outcome, 2)
		idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithKey(kafkaPosition),
			idempotency.WithObservers(func(_ context.Context, r idempotency.Result) { outcomes <- r.Outcome }))
		require.NoError(t, err)
		subscriber, err := newKafkaSubscriber(brokers, topic+want.String())
		require.NoError(t, err)
		router := newPlainRouter(t)
		idem.Install(router)
		router.AddConsumerHandler("create-label", topic, subscriber, func(*message.Message) error { return nil })
		run(t, router)

		require.Equal(t, []idempotency.Outcome{want, want}, []idempotency.Outcome{await.Receive(t, outcomes), await.Receive(t, outcomes)})
		require.NoError(t, router.Close())
	}
}

// newKafkaSubscriber returns Watermill's own subscriber, as an existing service has it.
func newKafkaSubscriber(brokers []string, group string) (*kafka.Subscriber, error) {
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Version, config.Consumer.Offsets.Initial = sarama.V2_8_0_0, sarama.OffsetOldest
	return kafka.NewSubscriber(kafka.SubscriberConfig{Brokers: brokers, ConsumerGroup: group, OverwriteSaramaConfig: config}, nil)
}

func openDB(t *testing.T, pool *pgxpool.Pool) *sql.DB {
	t.Helper()
	db := stdlib.OpenDBFromPool(pool)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

// failOnce returns a handler whose first attempt fails after its write, which therefore must be rolled back.
func failOnce(db postgres.Pool) message.NoPublishHandlerFunc {
	var attempts atomic.Int32
	return func(msg *message.Message) error {
		return errors.Join(saveLabel(db, msg), failFirst(int(attempts.Add(1))))
	}
}

func saveLabel(db postgres.Pool, msg *message.Message) error {
	_, err := db.Exec(msg.Context(), "insert into label (order_id) values ($1)", string(msg.Payload))
	return err
}

// protect installs a middleware on the handlers, and returns the replacement for their pool.
func protect(ctx context.Context, router *message.Router, pool *pgxpool.Pool, handlers ...string) (postgres.Pool, error) {
	store, err := postgres.Open(ctx, pool)
	if err != nil {
		return nil, err
	}
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."))
	if err != nil {
		return nil, err
	}
	idem.Install(router, handlers...)
	return store.DB(), nil
}

func newPlainRouter(t *testing.T) *message.Router {
	t.Helper()
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	require.NoError(t, err)
	return router
}

func newBlockingBroker() *gochannel.GoChannel {
	return gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
}

// run runs the router until the test ends.
func run(t *testing.T, router *message.Router) {
	t.Helper()
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(t.Context()) }()
	t.Cleanup(func() { require.NoError(t, <-stopped) })
	await.Receive(t, router.Running())
}

func publishTwice(t *testing.T, broker message.Publisher) {
	t.Helper()
	for range 2 {
		require.NoError(t, broker.Publish("orders", message.NewMessage("1", []byte("O-104"))))
	}
}

type refusingPublisher struct{ t *testing.T }

func (p refusingPublisher) Publish(topic string, _ ...*message.Message) error {
	p.t.Errorf("a message was published to %s", topic)
	return nil
}

func (refusingPublisher) Close() error { return nil }
