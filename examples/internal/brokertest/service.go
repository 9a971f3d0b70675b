package brokertest

import (
	"context"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// Broken is a payload that handlers fail on, unless it is a dead letter.
const Broken = "broken"

// Service has handlers that write the payloads of their events to a table.
type Service struct {
	Pool   *pgxpool.Pool
	Store  *postgres.Store
	Logger watermill.LoggerAdapter

	t      *testing.T
	router *message.Router
}

// NewService returns a service without handlers, in a schema of its own.
func NewService(t *testing.T, connections int32) *Service {
	t.Helper()
	config := pgtest.Config(t, connections)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	pool := pgtest.Open(t, config)
	_, err := pool.Exec(t.Context(), "create table effect (n serial, handler text, payload text)")
	require.NoError(t, err)
	require.NoError(t, postgres.Migrate(t.Context(), pool))
	store, err := postgres.New(t.Context(), pool)
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	require.NoError(t, err)
	return &Service{Pool: pool, Store: store, Logger: watermill.NewCaptureLogger(), t: t, router: router}
}

// Handle adds a handler.
func (s *Service) Handle(name, topic string, subscriber message.Subscriber) {
	requireSound(s.t, subscriber, topic)
	s.router.AddConsumerHandler(name, topic, subscriber, func(msg *message.Message) error {
		if string(msg.Payload) == Broken && msg.Metadata.Get(middleware.ReasonForPoisonedKey) == "" {
			return errors.New("printer is out of paper")
		}
		_, err := s.Store.DB().Exec(msg.Context(), "insert into effect (handler, payload) values ($1, $2)", name, string(msg.Payload))
		return err
	})
}

// Start runs the handlers until the test ends.
func (s *Service) Start(publisher message.Publisher, deadLetters string) {
	s.t.Helper()
	poisonQueue, err := middleware.PoisonQueue(publisher, deadLetters)
	require.NoError(s.t, err)
	s.router.AddMiddleware(poisonQueue)
	idem, err := idempotency.New(s.Store, idempotency.WithSubscriberPrefix(""), idempotency.WithRetries(0))
	require.NoError(s.t, err)
	idem.Install(s.router)
	stopped := make(chan error, 1)
	go func() { stopped <- s.router.Run(context.WithoutCancel(s.t.Context())) }()
	select {
	case <-s.router.Running():
	case err := <-stopped:
		s.t.Fatalf("the router did not start: %v", err)
	}
	s.t.Cleanup(func() {
		// Without the logger's lock, the race detector reports the shutdown of watermill-nats.
		s.Logger.Debug("closing", nil)
		require.NoError(s.t, errors.Join(s.router.Close(), <-stopped, publisher.Close()))
	})
}

// Await waits until a handler has committed n payloads or more, and returns them in their order.
func (s *Service) Await(handler string, n int) (payloads []string) {
	s.t.Helper()
	await.Value(s.t, n, func() int {
		row := s.Pool.QueryRow(s.t.Context(), "select array_agg(payload order by n) from effect where handler = $1", handler)
		require.NoError(s.t, row.Scan(&payloads))
		return min(len(payloads), n)
	}, "%s has committed too few payloads", handler)
	return payloads
}

// CheckHandlers starts two handlers on a topic and one on its dead letters, and checks that each gets all of its events.
func (s *Service) CheckHandlers(topic string, publisher message.Publisher, subscribe func(topic, name string) (message.Subscriber, error)) {
	s.t.Helper()
	for name, topic := range map[string]string{"label": topic, "mail": topic, "dead": topic + ".dead"} {
		subscriber, err := subscribe(topic, name)
		require.NoError(s.t, err)
		s.Handle(name, topic, subscriber)
	}
	s.Start(publisher, topic+".dead")

	for _, order := range []string{"O-1", "O-1", Broken, "O-2", "O-3"} {
		require.NoError(s.t, publisher.Publish(topic, message.NewMessage(order, []byte(order))))
	}

	require.ElementsMatch(s.t, []string{"O-1", "O-2", "O-3"}, s.Await("label", 3))
	require.ElementsMatch(s.t, []string{"O-1", "O-2", "O-3"}, s.Await("mail", 3))
	require.Equal(s.t, []string{Broken}, s.Await("dead", 1))
}
