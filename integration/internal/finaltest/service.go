package finaltest

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
)

// parkedRetries is how often the service retries a parked event.
const parkedRetries = 2

// service is a router with an outbox and a dead-letter queue. It records the effects "OrderFailed"
// and "dead letter" when it receives those messages.
type service struct {
	db     dbtest.Subject
	store  store
	exec   func(ctx context.Context, statement string) error
	broker *gochannel.GoChannel
	outbox *outbox.Publisher
	log    logtest.Log
}

func open(t *testing.T, d dbtest.Driver) *service {
	t.Helper()
	s := &service{db: d.Open(t), broker: gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)}
	s.store = s.db.Store
	s.exec = func(ctx context.Context, statement string) error {
		return dbtest.ErrorOf(s.db.DB().ExecContext(ctx, statement))
	}

	if d == dbtest.PGXPool {
		store := s.db.OpenPgxStore(t, pgtest.Config(t, 4))
		s.store = store
		s.exec = func(ctx context.Context, statement string) error {
			return dbtest.ErrorOf(store.DB().Exec(ctx, statement))
		}
	}

	var err error
	s.outbox, err = outbox.OpenPublisher(t.Context(), s.db.Pool, s.broker, outbox.WithLogger(s.log.Logger()))
	require.NoError(t, err)
	return s
}

// withParking returns a subscriber whose events all have the same ordering key.
func (s *service) withParking() message.Subscriber {
	return parking.Wrap(s.broker, parking.WithKey(func(*message.Message) string { return "O-1" }),
		parking.WithRetries(parkedRetries), parking.WithBackoff(50*time.Millisecond, 100*time.Millisecond))
}

// start runs handle until the test ends. Its first OnFinalFailure callback marks the order as failed.
func (s *service) start(t *testing.T, subscriber message.Subscriber, handle message.NoPublishHandlerFunc) {
	t.Helper()
	idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(""), idempotency.WithRetries(0), idempotency.WithLogger(s.log.Logger()))
	require.NoError(t, err)
	poisonQueue, err := middleware.PoisonQueue(s.broker, "dead letter")
	require.NoError(t, err)

	router := message.NewDefaultRouter(nil)
	idem.Install(router)
	router.AddConsumerHandler("ship", "orders", subscriber, func(msg *message.Message) error {
		if err := errors.Join(idempotency.OnFinalFailure(msg.Context(), s.failOrder), s.write(msg.Context(), "label "+msg.UUID)); err != nil {
			return err
		}
		return handle(msg)
	}).AddMiddleware(poisonQueue)
	for _, topic := range []string{"OrderFailed", "dead letter"} {
		router.AddConsumerHandler(topic, topic, s.broker, func(msg *message.Message) error { return s.write(msg.Context(), topic) })
	}

	s.outbox.Start(t.Context(), router)
	ended := make(chan error, 1)
	go func() { ended <- router.Run(context.Background()) }()
	t.Cleanup(func() { require.NoError(t, errors.Join(router.Close(), <-ended, s.outbox.Shutdown())) })
	<-router.Running()
}

func (s *service) failOrder(ctx context.Context, _ error) error {
	failed := message.NewMessageWithContext(ctx, watermill.NewUUID(), nil)
	return errors.Join(s.write(ctx, "failed"), s.outbox.Publish("OrderFailed", failed))
}

func (s *service) write(ctx context.Context, effect string) error {
	return s.exec(ctx, "insert into effect values ('"+effect+"')")
}

// keepTx returns a function that writes in the transaction that ctx has now.
func keepTx(ctx context.Context) func(context.Context) error {
	if tx, err := idempotency.TxFromContext[pgx.Tx](ctx); err == nil {
		return func(ctx context.Context) error { return dbtest.ErrorOf(tx.Exec(ctx, dbtest.WriteLabel)) }
	}
	tx, _ := idempotency.TxFromContext[*sql.Tx](ctx)
	return func(ctx context.Context) error { return dbtest.ErrorOf(tx.ExecContext(ctx, dbtest.WriteLabel)) }
}

// send returns when the event has been acked.
func (s *service) send(t *testing.T, eventID string) {
	t.Helper()
	require.NoError(t, s.broker.Publish("orders", message.NewMessage(eventID, nil)))
}

func (s *service) awaitEffects(t *testing.T, want map[string]int) {
	t.Helper()
	await.Value(t, want, func() map[string]int {
		effects, _ := s.db.Effects(t.Context())
		return effects
	})
}

func (s *service) awaitRows(t *testing.T, want int, table string) {
	t.Helper()
	await.Value(t, want, func() int { return dbtest.SelectInt(t, s.db.Pool, "select count(*) from "+table) })
}

// run runs a command of the CLI, and returns its output.
func (s *service) run(t *testing.T, args ...string) string {
	t.Helper()
	var out strings.Builder
	require.NoError(t, operator.Run(await.Unhurried(t.Context()), s.store, args, strings.NewReader("yes\n"), &out))
	return out.String()
}
