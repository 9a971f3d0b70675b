package delays_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strconv"
	"time"
	_ "time/tzdata" // Without a time zone database, the service would silently use UTC.

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const longestDelay = 5 * time.Second

// The tables have no unique keys, which would hide a second effect.
var serviceTables = []string{
	"create table orders (id int)",
	"create table reminders (order_id int)",
	"create table order_deliveries (copy_id varchar(50))",
	"create table reminder_deliveries (order_id int, sender varchar(50), late_us bigint)",
}

// service schedules a reminder for each order, and consumes the reminders.
type service struct {
	Driver, Database string
	Broker           string
	IsKeyed          bool

	OrdersTopic, RemindersTopic string

	// Stalls makes the forwarder hang after the broker has accepted a reminder.
	Stalls bool
}

func (s service) Serve(ctx context.Context, random killtest.Random) error {
	pool := killtest.Must(sql.Open(s.Driver, s.Database))
	pool.SetMaxOpenConns(10)
	pool.SetMaxIdleConns(10)
	dialect := map[string]sqlstore.Dialect{"pgx": sqlstore.PostgreSQL(), "mysql": sqlstore.MySQL()}[s.Driver]
	store := killtest.Must(sqlstore.Open(ctx, pool, dialect, sqlstore.WithIsolation(sql.LevelReadCommitted)))

	opts := []outbox.Option{outbox.WithDelays()}
	if s.IsKeyed {
		opts = append(opts, outbox.WithKey(func(_ string, msg *message.Message) string { return msg.UUID }))
	}
	broker := brokers.All[s.Broker]
	toBroker := stampingPublisher{Publisher: killtest.Must(broker.Publisher()), stalls: s.Stalls}
	publisher := killtest.Must(outbox.OpenPublisher(ctx, pool, toBroker, opts...))

	h := handlers{db: store.DB(), publisher: publisher, topic: s.RemindersTopic, random: random}
	router := killtest.NewRouter(store, idempotency.WithLogger(watermill.NewSlogLogger(nil)))
	router.AddMiddleware(recordDeliveries(ctx, pool))

	fromOrders := killtest.Must(broker.Subscriber(s.OrdersTopic, instances))
	router.AddHandler("place-order", s.OrdersTopic, fromOrders, s.RemindersTopic, publisher, h.placeOrder)

	fromReminders := killtest.Must(broker.Subscriber(s.RemindersTopic, instances))
	router.AddConsumerHandler("remind", s.RemindersTopic, fromReminders, h.remind)

	publisher.Start(ctx, router)
	return errors.Join(router.Run(ctx), publisher.Shutdown())
}

type handlers struct {
	db        *sql.DB
	publisher message.Publisher
	topic     string
	random    killtest.Random
}

// placeOrder gives the reminder a random event ID, so that a reminder from an attempt that rolled
// back would show up as a second effect.
func (h handlers) placeOrder(msg *message.Message) ([]*message.Message, error) {
	if _, err := h.db.ExecContext(msg.Context(), fmt.Sprintf("insert into orders values (%d)", orderOf(msg))); err != nil {
		return nil, err
	}

	due := time.Now().Add(h.random.Duration(longestDelay))
	reminder := message.NewMessageWithContext(msg.Context(), watermill.NewUUID(), msg.Payload)
	reminder.Metadata.Set("due_at", due.Format(time.RFC3339Nano))
	delay.Message(reminder, delay.Until(due))

	if isReturned(reminder) {
		return []*message.Message{reminder}, nil
	}
	return nil, h.publisher.Publish(h.topic, reminder)
}

func (h handlers) remind(msg *message.Message) error {
	_, err := h.db.ExecContext(msg.Context(), fmt.Sprintf("insert into reminders values (%d)", orderOf(msg)))
	return err
}

func orderOf(msg *message.Message) int {
	return killtest.Must(strconv.Atoi(string(msg.Payload)))
}

// isReturned reports whether the handler returns a reminder instead of publishing it.
func isReturned(reminder *message.Message) bool {
	return orderOf(reminder)%2 == 1
}

// recordDeliveries lets the test see duplicates, which have no other effect.
func recordDeliveries(ctx context.Context, pool *sql.DB) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			produced, err := next(msg)
			if err != nil {
				return nil, err
			}

			_, err = pool.ExecContext(ctx, insertDelivery(msg))
			return produced, err
		}
	}
}

func insertDelivery(msg *message.Message) string {
	if copyID := msg.Metadata.Get("copy_id"); copyID != "" {
		return fmt.Sprintf("insert into order_deliveries values ('%s')", copyID)
	}

	due := killtest.Must(time.Parse(time.RFC3339Nano, msg.Metadata.Get("due_at")))
	sent := killtest.Must(time.Parse(time.RFC3339Nano, msg.Metadata.Get("sent_at")))
	return fmt.Sprintf("insert into reminder_deliveries values (%d, '%s', %d)",
		orderOf(msg), msg.Metadata.Get("sender"), sent.Sub(due).Microseconds())
}

// stampingPublisher tells the consumer who has sent each message, and when. If the consumer took
// the time itself, a rebalance could hide an early message.
type stampingPublisher struct {
	message.Publisher

	stalls bool
}

func (p stampingPublisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		stamped := msg.Copy()
		stamped.Metadata.Set("sender", "checkout")
		stamped.Metadata.Set("sent_at", time.Now().Format(time.RFC3339Nano))
		if err := p.Publisher.Publish(topic, stamped); err != nil {
			return err
		}

		// A returned reminder bypasses the forwarder if it's already due.
		if p.stalls && !isReturned(msg) {
			killtest.Report("stalled", msg.UUID)
			select {}
		}
	}
	return nil
}
