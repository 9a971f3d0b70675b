// Command production is a complete service on Kafka and PostgreSQL. It creates one shipping label
// for each order and announces the label through the outbox. docs/guides/production.md explains
// each step, and ends with a checklist to go through before you deploy.
//
// Set DATABASE_URL and KAFKA_BROKERS, and create the topics "orders" and "labels".
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"log/slog"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// concurrency is how many events are processed at once.
const concurrency = 16

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	// SIGTERM doesn't cancel this context, so everything that uses it outlives the router.
	ctx := context.Background()
	logger := watermill.NewSlogLogger(nil)
	brokers := strings.Split(os.Getenv("KAFKA_BROKERS"), ",")

	// 1. Size the pool and open the store.
	pool, err := openPool(ctx)
	if err != nil {
		return fmt.Errorf("connect to DATABASE_URL: %w", err)
	}
	defer pool.Close()

	store, err := postgres.Open(ctx, pool)
	if err != nil {
		return err
	}

	// 2. Add metrics and retention.
	const retention = 30 * 24 * time.Hour
	m := metrics.New(store, retention)
	prometheus.MustRegister(m)

	idem, err := idempotency.New(store,
		idempotency.WithSubscriberPrefix("shipping."),
		idempotency.WithObservers(m.Observe),
		idempotency.WithRetention(retention),
		idempotency.WithPause(),
	)
	if err != nil {
		return err
	}
	router := message.NewDefaultRouter(logger)
	idem.Install(router)

	// 3. Publish through the outbox. A message that Kafka refuses holds back only its own order.
	brokerPublisher, err := newKafkaPublisher(brokers, logger)
	if err != nil {
		return fmt.Errorf("connect to KAFKA_BROKERS: %w", err)
	}
	perOrder := outbox.WithKey(func(_ string, msg *message.Message) string { return msg.Metadata.Get("order_id") })
	publisher, err := outbox.OpenPublisher(ctx, stdlib.OpenDBFromPool(pool), brokerPublisher, perOrder)
	if err != nil {
		return err
	}
	defer func() {
		if err := publisher.Shutdown(); err != nil {
			slog.Error("can't close the Kafka publisher", "error", err)
		}
	}()

	// 4. Park failed events.
	subscriber, err := newKafkaSubscriber(brokers, "shipping.create-label", logger)
	if err != nil {
		return err
	}
	defer func() { _ = subscriber.Close() }()

	handle := createLabel(store.DB(), publisher)
	byOrder := parking.WithKey(func(msg *message.Message) string { return msg.Metadata.Get("order_id") })
	router.AddConsumerHandler("create-label", "orders", parking.Wrap(subscriber, byOrder), handle)

	// 5. Serve the metrics, web UI and health check.
	serveInternalRoutes(store, idem)

	// 6. Shut down gracefully. The deferred calls run once the handlers have finished.
	untilSignal, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()

	publisher.Start(untilSignal, router)
	return router.Run(untilSignal)
}

// createLabel returns the handler. Its row and its message commit together, once per event.
func createLabel(db postgres.Pool, publisher message.Publisher) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		ctx := msg.Context()
		orderID := msg.Metadata.Get("order_id")

		var order struct{ Address string }
		if err := json.Unmarshal(msg.Payload, &order); err != nil {
			return idempotency.Permanent(err)
		}

		// The event ID lets you find the row again if a bad release ever writes wrong data.
		key, _ := idempotency.KeyFromContext(ctx)
		const insert = "insert into shipping_label (order_id, address, event_id) values ($1, $2, $3)"
		if _, err := db.Exec(ctx, insert, orderID, order.Address, key.EventID); err != nil {
			return err
		}

		created := message.NewMessageWithContext(ctx, watermill.NewUUID(), msg.Payload)
		created.Metadata.Set(idempotency.EventIDMetadata, idempotency.OutgoingID(ctx, "label-created"))
		created.Metadata.Set("order_id", orderID)
		return publisher.Publish("labels", created)
	}
}

func openPool(ctx context.Context) (*pgxpool.Pool, error) {
	config, err := pgxpool.ParseConfig(os.Getenv("DATABASE_URL"))
	if err != nil {
		return nil, err
	}
	// Each event needs a connection, the outbox needs one, and the library needs two to spare.
	config.MaxConns = concurrency + 3

	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return nil, err
	}

	// This stands in for your own migrations.
	const create = "create table if not exists shipping_label (order_id text, address text, event_id text)"
	if _, err := pool.Exec(ctx, create); err != nil {
		pool.Close()
		return nil, err
	}
	return pool, nil
}

// serveInternalRoutes starts a server that has no authentication, so keep its port private. The
// server runs until the process exits, which keeps the metrics available during a shutdown.
func serveInternalRoutes(store *postgres.Store, idem *idempotency.Middleware) {
	mux := http.NewServeMux()
	mux.Handle("/metrics", promhttp.Handler())
	mux.Handle("/idempotency/", operator.Handler(store, nil))
	mux.HandleFunc("/health", func(w http.ResponseWriter, _ *http.Request) {
		if err := idem.Health(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
	server := &http.Server{Addr: "localhost:8081", Handler: mux, ReadHeaderTimeout: 10 * time.Second}
	go func() { log.Fatal(server.ListenAndServe()) }()
}

// newKafkaSubscriber returns a subscriber that keeps the events of each record key in order. Unlike
// Watermill's, it starts a new group from the oldest event and ignores aborted transactions.
func newKafkaSubscriber(brokers []string, group string, logger watermill.LoggerAdapter) (message.Subscriber, error) {
	config := kafka.SubscriberConfig{Brokers: brokers, Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: group}
	return kafkamessage.Parallel(config, concurrency, logger)
}

func newKafkaPublisher(brokers []string, logger watermill.LoggerAdapter) (*kafka.Publisher, error) {
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Version = sarama.V2_8_0_0
	config.Producer.RequiredAcks = sarama.WaitForAll // The default waits for only one replica.
	orderID := func(_ string, msg *message.Message) (string, error) { return msg.Metadata.Get("order_id"), nil }
	return kafka.NewPublisher(kafka.PublisherConfig{
		Brokers:               brokers,
		Marshaler:             kafka.NewWithPartitioningMarshaler(orderID), // The default sets no record key.
		OverwriteSaramaConfig: config,
	}, logger)
}
