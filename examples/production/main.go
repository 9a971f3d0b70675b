// Command production is a complete service on Kafka and PostgreSQL. It creates one shipping label
// for each order and announces the label through the outbox. docs/guides/production.md explains it,
// and ends with a checklist to go through before you deploy.
//
// Set DATABASE_URL and KAFKA_BROKERS, and create the topics "orders" and "labels".
package main

import (
	"context"
	"encoding/json"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/replay"
)

// schema stands in for your own migrations.
const schema = "create table if not exists shipping_label (order_id text, address text, event_id text)"

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}
	defer pool.Close()
	if _, err := pool.Exec(ctx, schema); err != nil {
		return err
	}

	store, err := postgres.Open(ctx, pool)
	if err != nil {
		return err
	}
	idem, err := idempotency.New(store,
		idempotency.WithSubscriberPrefix("shipping."),
		idempotency.WithOrderingKey("order_id"),
		idempotency.WithRetention(30*24*time.Hour),
		idempotency.WithOutgoingIDs(),
		idempotency.WithPause(),
	)
	if err != nil {
		return err
	}

	brokers := strings.Split(os.Getenv("KAFKA_BROKERS"), ",")
	pub, sub, err := kafkamessage.NewPubSub(kafkamessage.Config{Brokers: brokers})
	if err != nil {
		return err
	}
	publisher, err := outbox.Open(ctx, idem, pub)
	if err != nil {
		return err
	}
	defer publisher.Shutdown()

	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	idem.Install(router)
	router.AddConsumerHandler("create-label", "orders", parking.Wrap(sub), createLabel(store.DB(), publisher))

	// This command repairs the rows of a bad release, while the other instances keep running.
	if len(os.Args) > 1 && os.Args[1] == "replay" {
		return replay.Run(ctx, router, os.Args[2:], os.Stdin, os.Stdout)
	}

	// These routes have no authentication, so keep the port private.
	prometheus.MustRegister(metrics.For(idem))
	mux := http.NewServeMux()
	mux.Handle("/metrics", promhttp.Handler())
	mux.Handle("/idempotency/", operator.Handler(store, nil))
	server := &http.Server{Addr: "localhost:8081", Handler: mux, ReadHeaderTimeout: 10 * time.Second}
	go func() { log.Fatal(server.ListenAndServe()) }()

	// The signal stops only the router, so whatever the handlers use works until they've finished.
	untilSignal, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()
	return router.Run(untilSignal)
}

// createLabel returns the handler. Its row and its message commit together, once per event.
func createLabel(db postgres.Pool, publisher message.Publisher) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		var order struct{ Address string }
		if err := json.Unmarshal(msg.Payload, &order); err != nil {
			return idempotency.Permanent(err)
		}

		ctx := msg.Context()
		key, _ := idempotency.KeyFromContext(ctx)
		const insert = "insert into shipping_label (order_id, address, event_id) values ($1, $2, $3)"
		if _, err := db.Exec(ctx, insert, msg.Metadata.Get("order_id"), order.Address, key.EventID); err != nil {
			return err
		}

		return publisher.Publish("labels", message.NewMessageWithContext(ctx, watermill.NewUUID(), msg.Payload))
	}
}
