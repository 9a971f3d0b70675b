//go:build docs

package docs

import (
	"errors"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestDeadlineCancelsOnlyUnpaidOrders(t *testing.T) {
	t.Parallel()
	s := newDelayService(t)
	s.exec("insert into orders values ('O-104', 'unpaid'), ('O-105', 'unpaid')")

	attempts := 0
	s.router.AddConsumerHandler("schedule", "orders", s.broker, func(msg *message.Message) error {
		attempts++
		return errors.Join(scheduleDeadline(msg.Context(), s.publisher, string(msg.Payload)), failFirst(attempts))
	})
	s.router.AddConsumerHandler("cancel", "payment-deadlines", s.broker, func(msg *message.Message) error {
		return cancelIfUnpaid(s.db, msg)
	})
	run(t, s.router)

	publishTwice(t, s.broker)
	require.NoError(t, s.broker.Publish("orders", message.NewMessage("2", []byte("O-105"))))
	s.awaitRows(2, "idempotency_outbox_delayed")

	s.exec("update orders set status = 'paid' where id = 'O-105'")
	s.pass("30 minutes")

	s.awaitRows(2, "idempotency_claim where subscriber_id = 'shipping.cancel'")
	require.Equal(t, "canceled paid", query(t, s.pool, "select string_agg(status, ' ' order by id) from orders"))
}

func TestOnlyTheCurrentDeadlineCancelsAnOrder(t *testing.T) {
	t.Parallel()
	s := newDelayService(t)
	s.exec("alter table orders add pay_by timestamptz")
	s.exec("insert into orders select unnest(array['earlier', 'later', 'lifted', 'unchanged']), 'unpaid'")

	// The nanoseconds would keep a due time from matching its column.
	start := time.Now().Truncate(time.Second).Add(123_456_789)
	s.router.AddConsumerHandler("schedule", "orders", s.broker, func(msg *message.Message) error {
		var errs []error
		for text := range strings.SplitSeq(msg.Metadata.Get("wait"), ",") {
			wait, err := time.ParseDuration(text)
			errs = append(errs, err, setDeadline(msg.Context(), s.db, s.publisher, string(msg.Payload), start.Add(wait)))
		}
		return errors.Join(errs...)
	})
	s.router.AddConsumerHandler("cancel", "payment-deadlines", s.broker, func(msg *message.Message) error {
		return cancelIfStillDue(s.db, msg)
	})
	run(t, s.router)

	// One event sets both deadlines of the order "later", as happens when a replay computes another due time.
	deadlines := map[string][]string{"earlier": {"2h", "1h"}, "later": {"1h,2h"}, "lifted": {"1h"}, "unchanged": {"1h"}}
	for order, waits := range deadlines {
		for _, wait := range waits {
			msg := message.NewMessage(order+"/"+wait, []byte(order))
			msg.Metadata.Set("wait", wait)
			require.NoError(t, s.broker.Publish("orders", msg))
		}
	}
	s.exec("update orders set pay_by = null where id = 'lifted'")
	const canceled = "select string_agg(id, ' ' order by id) from orders where status = 'canceled'"

	s.pass("1 hour")
	s.awaitRows(4, "idempotency_claim where subscriber_id = 'shipping.cancel'")
	require.Equal(t, "earlier unchanged", query(t, s.pool, canceled))

	s.pass("1 hour")
	s.awaitRows(6, "idempotency_claim where subscriber_id = 'shipping.cancel'")
	require.Equal(t, "earlier later unchanged", query(t, s.pool, canceled))
}

func TestRetryLaterGivesUpAfterFiveCopies(t *testing.T) {
	t.Parallel()
	s := newDelayService(t)

	deadLetters := gochannel.NewGoChannel(gochannel.Config{}, nil)
	dead, err := deadLetters.Subscribe(t.Context(), "dead")
	require.NoError(t, err)
	poisonQueue, err := middleware.PoisonQueue(deadLetters, "dead")
	require.NoError(t, err)
	s.router.AddMiddleware(poisonQueue)

	postpone := func(msg *message.Message) error {
		return retryLater(s.publisher, msg, errors.New("out of stock"))
	}
	attempts := 0
	s.router.AddConsumerHandler("create-label", "orders", s.broker, func(msg *message.Message) error {
		attempts++
		return errors.Join(postpone(msg), failFirst(attempts))
	})
	s.router.AddConsumerHandler("retry-label", "label-retries", s.broker, postpone)
	run(t, s.router)

	placed := message.NewMessage("1", []byte("O-104"))
	placed.Metadata.Set(idempotency.EventIDMetadata, "placed/O-104")
	require.NoError(t, s.broker.Publish("orders", placed))

	for retries := range 5 {
		s.awaitRows(1+retries, "idempotency_claim")
		s.awaitRows(1, "idempotency_outbox_delayed")
		s.pass("10 minutes")
	}

	letter := await.Receive(t, dead)
	letter.Ack()
	require.Equal(t, "O-104", string(letter.Payload))
	require.Contains(t, letter.Metadata.Get(middleware.ReasonForPoisonedKey), "after 5 retries: out of stock")
	s.awaitRows(0, "idempotency_outbox_delayed")
}

func TestBusDelaysOnlyOneEvent(t *testing.T) {
	t.Parallel()
	s := newDelayService(t)

	bus, err := cqrs.NewEventBusWithConfig(s.publisher, cqrs.EventBusConfig{
		GeneratePublishTopic: func(cqrs.GenerateEventPublishTopicParams) (string, error) { return "reminders", nil },
		Marshaler:            cqrs.JSONMarshaler{},
	})
	require.NoError(t, err)
	reminders, err := s.broker.Subscribe(t.Context(), "reminders")
	require.NoError(t, err)

	s.router.AddConsumerHandler("remind", "orders", s.broker, func(msg *message.Message) error {
		return errors.Join(publishTomorrow(msg.Context(), bus, "tomorrow"), bus.Publish(msg.Context(), "today"))
	})
	run(t, s.router)
	publishTwice(t, s.broker)

	for _, day := range []string{"today", "tomorrow"} {
		reminder := await.Receive(t, reminders)
		reminder.Ack()
		require.Contains(t, string(reminder.Payload), day)
		s.pass("24 hours")
	}
}

// delayService has a protected router and an outbox with delays.
type delayService struct {
	t         *testing.T
	pool      *pgxpool.Pool
	db        postgres.Pool
	router    *message.Router
	broker    *gochannel.GoChannel
	publisher *outbox.Publisher
}

func newDelayService(t *testing.T) *delayService {
	t.Helper()
	pool := newPool(t, "create table orders (id text, status text)")
	router, broker := newPlainRouter(t), newBlockingBroker()
	db, err := protect(t.Context(), router, pool)
	require.NoError(t, err)

	std := stdlib.OpenDBFromPool(pool)
	t.Cleanup(func() { require.NoError(t, std.Close()) })
	publisher, err := outbox.OpenPublisher(t.Context(), std, broker, outbox.WithDelays())
	require.NoError(t, err)
	publisher.Start(t.Context(), router)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })

	return &delayService{t: t, pool: pool, db: db, router: router, broker: broker, publisher: publisher}
}

// pass brings the due times forward by an SQL interval, plus the margin that the outbox adds.
func (s *delayService) pass(interval string) {
	s.t.Helper()
	s.exec("update idempotency_outbox_delayed set due_at = due_at - interval '" + interval + " 2 seconds'")
}

func (s *delayService) exec(statement string) {
	s.t.Helper()
	_, err := s.pool.Exec(s.t.Context(), statement)
	require.NoError(s.t, err)
}

func (s *delayService) awaitRows(want int, from string) {
	s.t.Helper()
	count := func() string { return query(s.t, s.pool, "select count(*)::text from "+from) }
	await.Value(s.t, strconv.Itoa(want), count, from)
}
