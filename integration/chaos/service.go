package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib" // the driver "pgx"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/brokers"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const (
	orders           = "orders"
	labels           = "labels"
	deadLetters      = "dead-letters"
	invoices         = "invoices"
	archivedInvoices = archive + "-" + invoices
)

// destination is the metadata that names the topic at which a message must arrive.
const destination = "destination"

// Both groups get each order. On RabbitMQ, the instances of shipping compete for messages, and those of billing take turns.
var (
	shipping = brokers.Group{Name: "shipping", AtOnce: 6}
	billing  = brokers.Group{Name: "billing", AtOnce: 6, IsOrdered: true}
	topics   = map[brokers.Group][]string{shipping: {orders, labels, deadLetters}, billing: {orders, invoices, archivedInvoices}}
)

// ackDeadline is how long a subscriber waits for an ack. That of watermill-sql and watermill-nats waits for 30 seconds.
const ackDeadline = 2 * time.Second

// serve runs the service of a shop until ctx ends. It makes a label and an invoice for each order, and notes each message that
// follows from that.
func serve(ctx context.Context, shop string) error {
	db, err := sql.Open("pgx", os.Getenv(postgresURL))
	if err != nil {
		return err
	}
	boxes, err := openOutboxes(ctx, db, shop)
	if err != nil {
		return err
	}
	store, exec, err := openStore(ctx, db, shop)
	if err != nil {
		return err
	}
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(shop+"."), idempotency.WithObserver(printDuplicate))
	if err != nil {
		return err
	}
	// The router closes its publisher while the outboxes still forward, so they have another one.
	forwarded, err := brokers.Keyed[shop].Publisher()
	if err != nil {
		return err
	}
	publisher, err := brokers.Keyed[shop].Publisher()
	if err != nil {
		return err
	}
	poisonQueue, err := middleware.PoisonQueue(publisher, deadLetters)
	if err != nil {
		return err
	}
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NewSlogLogger(nil))
	if err != nil {
		return err
	}
	idem.Install(router) //nolint:contextcheck // each message has a context
	router.AddMiddleware(poisonQueue)
	router.AddSubscriberDecorators(func(s message.Subscriber) (message.Subscriber, error) { return impatient{s}, nil })

	subscribers := make(map[brokers.Group]message.Subscriber)
	for group := range topics {
		if subscribers[group], err = brokers.Keyed[shop].Subscriber(group); err != nil {
			return err
		}
	}
	write := func(msg *message.Message, order int, label string) error { //nolint:contextcheck // see above
		ctx, want := msg.Context(), msg.Metadata.Get(destination)
		if msg.Metadata.Get(middleware.PoisonedTopicKey) != "" {
			want = deadLetters
		}
		return exec(ctx, "insert into effect values ($1, $2, $3, $4, $5)",
			shop, message.HandlerNameFromCtx(ctx), order, label, message.SubscribeTopicFromCtx(ctx) != want)
	}
	var tried sync.Map
	//nolint:contextcheck // each message has a context
	router.AddHandler("create-label", orders, subscribers[shipping], labels, publisher, func(msg *message.Message) ([]*message.Message, error) {
		order, err := strconv.Atoi(string(msg.Payload))
		if err != nil {
			return nil, err
		}
		label := followUp(msg, labels)
		if err := write(msg, order, label.UUID); err != nil {
			return nil, err
		}
		if _, isRetry := tried.LoadOrStore(order, true); !isRetry {
			switch chance := rand.N(200); {
			case chance == 0: // the printer is slow
				time.Sleep(ackDeadline + time.Second)
			case chance < 20:
				return nil, errors.New("out of paper")
			}
		}
		return []*message.Message{label}, nil
	})
	note := func(msg *message.Message) error {
		order, err := strconv.Atoi(strings.TrimSuffix(string(msg.Payload), unreadable))
		return errors.Join(err, write(msg, order, msg.UUID))
	}
	router.AddConsumerHandler("note-label", labels, subscribers[shipping], note)
	router.AddConsumerHandler("note-dead-letter", deadLetters, subscribers[shipping], note)
	router.AddConsumerHandler("create-invoice", orders, subscribers[billing], createInvoice(note, boxes)) //nolint:contextcheck // see above
	router.AddConsumerHandler("note-invoice", invoices, subscribers[billing], note)
	router.AddConsumerHandler("note-archived-invoice", archivedInvoices, subscribers[billing], note)

	running, ctx := errgroup.WithContext(ctx)
	running.Go(func() error { return router.Run(ctx) })
	running.Go(func() error { return boxes.unnamed.Forward(ctx, forwarded, router.Logger()) })
	running.Go(func() error { return boxes.archive.Forward(ctx, archivePublisher{forwarded}, router.Logger()) })
	return running.Wait()
}

// followUp returns a new message about an order, which must arrive at a topic.
func followUp(order *message.Message, topic string) *message.Message {
	msg := message.NewMessageWithContext(order.Context(), watermill.NewUUID(), order.Payload)
	msg.Metadata.Set(brokers.KeyMetadata, order.Metadata.Get(brokers.KeyMetadata))
	msg.Metadata.Set(destination, topic)
	return msg
}

// impatient is a subscriber that ends the context of a message after ackDeadline and gets the message again, although its handler may
// still run.
type impatient struct{ message.Subscriber }

// Subscribe implements [message.Subscriber].
func (s impatient) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	in, err := s.Subscriber.Subscribe(ctx, topic)
	if err != nil {
		return nil, err
	}
	out := make(chan *message.Message)
	go func() { //nolint:contextcheck // each message has a context
		defer close(out)
		var waiting sync.WaitGroup
		defer waiting.Wait()
		for msg := range in {
			waiting.Go(func() { handOver(msg, out) })
		}
	}()
	return out, nil
}

func handOver(msg *message.Message, out chan<- *message.Message) {
	ctx, cancel := context.WithTimeout(msg.Context(), ackDeadline)
	defer cancel()
	delivery := msg.Copy()
	delivery.SetContext(ctx)
	select {
	case out <- delivery:
	case <-ctx.Done():
	}
	select {
	case <-delivery.Acked():
		msg.Ack()
	case <-delivery.Nacked():
		msg.Nack()
	case <-ctx.Done():
		msg.Nack()
	}
}

// printDuplicate prints a byte for each duplicate.
func printDuplicate(_ context.Context, r idempotency.Result) {
	if r.Outcome == idempotency.Duplicate {
		fmt.Print(".")
	}
}

// openStore returns a store and a function that joins the transaction of a message. Each shop uses another package.
func openStore(ctx context.Context, db *sql.DB, shop string) (idempotency.Store, func(ctx context.Context, query string, args ...any) error, error) {
	if shop == "kafka" {
		pool, err := pgxpool.New(ctx, os.Getenv(postgresURL))
		if err != nil {
			return nil, nil, err
		}
		store, err := postgres.New(ctx, pool)
		return store, func(ctx context.Context, query string, args ...any) error {
			_, err := store.DB().Exec(ctx, query, args...)
			return err
		}, err
	}
	store, err := sqlstore.New(ctx, db, sqlstore.PostgreSQL())
	return store, func(ctx context.Context, query string, args ...any) error {
		_, err := store.DB().ExecContext(ctx, query, args...)
		return err
	}, err
}
