package setup_test

import (
	"context"
	"database/sql"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// TestTwoBrokersOnEachDatabase passes events from Kafka to RabbitMQ and back, through an outbox for each.
func TestTwoBrokersOnEachDatabase(t *testing.T) {
	t.Parallel()
	drivers := dbtest.Drivers{dbtest.PGX, dbtest.MySQL, dbtest.Modernc}.WithWAL()

	drivers.Run(t, dbtest.Scenarios{
		// That's the default of database/sql.
		"UnlimitedPool": func(t *testing.T, d dbtest.Driver) { crossBrokers(t, d, 0) },
		// That's the default of pgxpool on a small machine.
		"PoolOfFour": func(t *testing.T, d dbtest.Driver) { crossBrokers(t, d, 4) },
	})
}

func crossBrokers(t *testing.T, d dbtest.Driver, poolSize int) { //nolint:thelper // It is the body of a test.
	const events = 30
	run, prefix := killtest.Begin(t, 0), killtest.NewName()+"."
	orders, commands, results := prefix+"orders", prefix+"commands", prefix+"results"
	brokers.PubSubs["kafka"].Prepare(t, orders)
	brokers.PubSubs["rabbitmq"].Prepare(t, commands, prefix+"returning")
	brokers.PubSubs["kafka"].Prepare(t, results)

	source, _ := d.EmptySource(t)
	db := run.Open(d.SQLName, source)
	db.SetMaxOpenConns(poolSize)
	id := "serial"
	var options []sqlstore.Option
	switch d.Dialect {
	case sqlstore.SQLite():
		id = "integer primary key"
	case sqlstore.MySQL():
		options = append(options, sqlstore.WithIsolation(sql.LevelReadCommitted))
	}
	run.Exec(db, "create table effect (id "+id+", handler text, event_key text, number int)")
	store := killtest.Must(sqlstore.Open(t.Context(), db, d.Dialect, options...))
	idem := killtest.Must(idempotency.New(store,
		idempotency.WithSubscriberPrefix(prefix),
		idempotency.WithOrderingKey(brokers.KeyMetadata),
		idempotency.WithOutgoingIDs(),
		idempotency.WithPause(),
		idempotency.WithLogger(watermill.NopLogger{}),
	))
	toKafka, fromKafka := connect(t, idem, "kafka")
	toRabbitMQ, fromRabbitMQ := connect(t, idem, "rabbitmq")

	write := func(handler string, msg *message.Message) error {
		values := fmt.Sprintf("('%s', '%s', %s)", handler, msg.Metadata.Get(brokers.KeyMetadata), msg.Payload)
		return dbtest.ErrorOf(store.DB().ExecContext(msg.Context(), "insert into effect (handler, event_key, number) values "+values))
	}
	router := message.NewDefaultRouter(watermill.NopLogger{})
	idem.Install(router)
	router.AddConsumerHandler("plain", orders, fromKafka, func(msg *message.Message) error {
		if err := write("plain", msg); err != nil {
			return err
		}
		return toRabbitMQ.Publish(commands, message.NewMessageWithContext(msg.Context(), watermill.NewUUID(), msg.Payload))
	})
	router.AddHandler("returning", commands, fromRabbitMQ, results, toKafka, func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{message.NewMessage(watermill.NewUUID(), msg.Payload)}, write("returning", msg)
	})
	idempotency.AddOrderedBatchHandler(router, "batch", results, fromKafka, func(msgs []*message.Message) error {
		for _, msg := range msgs {
			// A wrong record key would break the order only now and then.
			if key, _ := kafka.MessageKeyFromCtx(msg.Context()); string(key) != msg.Metadata.Get(brokers.KeyMetadata) {
				t.Errorf("the record key %q isn't the ordering key", key)
			}
			if err := write("batch", msg); err != nil {
				return err
			}
		}
		return nil
	})
	stop := startRouter(t, router)

	// Each event is sent twice, except for the last ones, which show that the duplicates have been handled.
	producer := killtest.Must(brokers.Keyed["kafka"].Publisher())
	for n := range events {
		msg := message.NewMessage(watermill.NewUUID(), fmt.Append(nil, n))
		msg.Metadata.Set(brokers.KeyMetadata, fmt.Sprint(n%keys))
		require.NoError(t, producer.Publish(orders, msg))
		if n < events-keys {
			require.NoError(t, producer.Publish(orders, msg))
		}
	}
	require.NoError(t, producer.Close())
	run.AwaitQuery(db, events, "select count(distinct number) from effect where handler = 'batch'")
	stop()

	for _, handler := range []string{"plain", "returning", "batch"} {
		run.Judge(events, "select event_key, number from effect where handler = '"+handler+"' order by id", db)
	}
	require.Equal(t, keys, run.Count(db, "select count(distinct event_key) from effect"))
}

func connect(t *testing.T, idem *idempotency.Middleware, broker string) (message.Publisher, message.Subscriber) {
	t.Helper()
	pub, sub, err := brokers.PubSubs[broker].New()
	require.NoError(t, err)

	publisher, err := outbox.Open(t.Context(), idem, pub, outbox.WithName(broker))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })
	return publisher, parking.Wrap(sub)
}

func startRouter(t *testing.T, router *message.Router) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	result := make(chan error, 1)
	go func() { result <- router.Run(ctx) }()

	select {
	case <-router.Running():
	case err := <-result:
		require.FailNow(t, "the router didn't start", "%v", err)
	}
	return func() {
		cancel()
		require.NoError(t, await.Receive(t, result))
	}
}
