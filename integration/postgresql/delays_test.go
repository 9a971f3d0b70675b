package postgresql_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/jetstream"
	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill-redisstream/pkg/redisstream"
	wsql4 "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/delays"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func TestDelayedSQLSubscriberGetsTheOutboxsDelayedMessages(t *testing.T) {
	t.Parallel()
	for name, newBroker := range map[string]func(wsql4.Beginner) (message.Publisher, error){
		"DelayedPublisher": func(db wsql4.Beginner) (message.Publisher, error) {
			return wsql4.NewDelayedPostgreSQLPublisher(db, wsql4.DelayedPostgreSQLPublisherConfig{})
		},
		"QueuePublisher": func(db wsql4.Beginner) (message.Publisher, error) {
			return wsql4.NewPublisher(db, wsql4.PublisherConfig{SchemaAdapter: wsql4.PostgreSQLQueueSchema{}}, nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db, _ := dbtest.PGX.Empty(t, 4)
			subscriber, err := wsql4.NewDelayedPostgreSQLSubscriber(wsql4.BeginnerFromStdSQL(db), wsql4.DelayedPostgreSQLSubscriberConfig{})
			require.NoError(t, err)
			deadlines, err := subscriber.Subscribe(t.Context(), "deadlines")
			require.NoError(t, err)
			broker, err := newBroker(wsql4.BeginnerFromStdSQL(db))
			require.NoError(t, err)
			publisher, err := outbox.OpenPublisher(t.Context(), db, broker, outbox.WithDelays())
			require.NoError(t, err)
			publisher.Start(t.Context(), nil)
			defer func() { require.NoError(t, errors.Join(subscriber.Close(), publisher.Shutdown())) }()

			for _, duration := range []time.Duration{-time.Minute, time.Second} {
				ctx := delay.WithContext(t.Context(), delay.For(duration))
				require.NoError(t, publisher.Publish("deadlines", message.NewMessageWithContext(ctx, duration.String(), []byte("{}"))))

				got := await.Receive(t, deadlines)
				got.Ack()
				require.Equal(t, duration.String(), got.UUID)
			}
		})
	}
}

func TestDelayedRequeuerKeepsItsBackoff(t *testing.T) {
	t.Parallel()
	db, _ := dbtest.PGX.Empty(t, 4)
	broker := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	publisher, err := outbox.OpenPublisher(t.Context(), db, broker, outbox.WithDelays())
	require.NoError(t, err)
	requeuer, err := wsql4.NewPostgreSQLDelayedRequeuer(wsql4.DelayedRequeuerConfig{
		DB:           wsql4.BeginnerFromStdSQL(db),
		Publisher:    publisher,
		DelayOnError: &middleware.DelayOnError{InitialInterval: time.Second, MaxInterval: time.Hour, Multiplier: 2},
	})
	require.NoError(t, err)
	intervals := make(chan string, 100)
	router := message.NewDefaultRouter(nil)
	router.AddMiddleware(requeuer.Middleware()...)
	router.AddConsumerHandler("ship", "orders", broker, func(msg *message.Message) error {
		interval := msg.Metadata.Get(delay.DelayedForKey)
		intervals <- interval

		// The last delivery has to succeed. A failure during shutdown can't be requeued, so GoChannel would repeat it in a loop.
		if interval == "2s" {
			return nil
		}
		return errors.New("the carrier is down")
	})

	ctx, stop := context.WithCancel(t.Context())
	stopped := make(chan error)
	go func() { stopped <- requeuer.Run(ctx) }()
	go func() { stopped <- router.Run(ctx) }()
	publisher.Start(ctx, router)
	defer func() {
		stop()
		require.NoError(t, errors.Join(<-stopped, <-stopped, publisher.Shutdown()))
	}()
	await.Value(t, 1, func() int { return dbtest.SelectInt(t, db, "select count(to_regclass('watermill_requeue'))") })

	require.NoError(t, broker.Publish("orders", message.NewMessage("1", []byte("{}"))))

	for _, want := range []string{"", "1s", "2s"} {
		require.Equal(t, want, await.Receive(t, intervals))
	}
}

// The library recognizes these publishers by the names of their types, which no compiler checks.
func TestPublishersThatDelayAreRecognized(t *testing.T) {
	t.Parallel()
	db, _ := dbtest.PGX.Empty(t, 1)
	plainSQL, err := wsql4.NewPublisher(wsql4.BeginnerFromStdSQL(db), wsql4.PublisherConfig{SchemaAdapter: wsql4.DefaultPostgreSQLSchema{}}, nil)
	require.NoError(t, err)
	delayedSQL, err := wsql4.NewDelayedPostgreSQLPublisher(wsql4.BeginnerFromStdSQL(db), wsql4.DelayedPostgreSQLPublisherConfig{})
	require.NoError(t, err)

	for publisher, honorsDelays := range map[message.Publisher]bool{
		&nats.Publisher{}:        false,
		&jetstream.Publisher{}:   false,
		&redisstream.Publisher{}: false,
		&gochannel.GoChannel{}:   false,
		plainSQL:                 false,
		delayedSQL:               true,
	} {
		require.Equal(t, honorsDelays, compat.HonorsDelays(publisher), "%T", publisher)
		require.Equal(t, !honorsDelays, delays.SupportOf(publisher) == delays.Ignored, "%T", publisher)
	}
}

func TestDelayedSQLPublisherNeedsNoOption(t *testing.T) {
	t.Parallel()
	db, _ := dbtest.PGX.Empty(t, 4)
	broker, err := wsql4.NewDelayedPostgreSQLPublisher(wsql4.BeginnerFromStdSQL(db), wsql4.DelayedPostgreSQLPublisherConfig{})
	require.NoError(t, err)
	publisher, err := outbox.OpenPublisher(t.Context(), db, broker)
	require.NoError(t, err)

	ctx := delay.WithContext(t.Context(), delay.For(time.Hour))
	require.NoError(t, publisher.Publish("deadlines", message.NewMessageWithContext(ctx, "1", []byte("{}"))))

	require.Equal(t, 1, dbtest.SelectInt(t, db, "select count(*) from watermill_deadlines where metadata ->> '_watermill_delayed_for' = '1h0m0s'"))
}

func TestDelayPublisherNeedsMetadataOnlyIfItWouldActWithout(t *testing.T) {
	t.Parallel()
	generator := func(delay.DefaultDelayGeneratorParams) (delay.Delay, error) { return delay.For(time.Hour), nil }

	for config, want := range map[*delay.PublisherConfig]bool{
		{}:                   true,
		{AllowNoDelay: true}: false,
		{AllowNoDelay: true, DefaultDelayGenerator: generator}: true,
	} {
		publisher, err := delay.NewPublisher(&nats.Publisher{}, *config)
		require.NoError(t, err)
		require.Equal(t, want, compat.ReadsDelays(publisher))
	}
}
