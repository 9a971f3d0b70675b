package main

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const wiring = "pubsub"

func run(ctx context.Context, router *message.Router) error {
	pool := must(pgxpool.New(ctx, *database))
	defer pool.Close()
	store := must(postgres.Open(ctx, pool))
	idem := must(idempotency.New(store,
		idempotency.WithSubscriberPrefix(*prefix),
		idempotency.WithOrderingKey("key"),
		idempotency.WithRetention(retention),
		idempotency.WithOutgoingIDs(),
		idempotency.WithPause(),
	))

	pub, sub, err := newPubSub()
	if err != nil {
		return err
	}
	publisher := must(outbox.Open(ctx, idem, pub))
	defer func() { must(0, publisher.Shutdown()) }()

	idem.Install(router)
	router.AddConsumerHandler("create-label", *prefix+"orders", parking.Wrap(sub), createLabel(store.DB(), publisher))
	router.AddConsumerHandler("book-pickup", *prefix+"labels", parking.Wrap(sub), bookPickup(store.DB()))
	prometheus.MustRegister(metrics.For(idem))
	return router.Run(ctx)
}

func newPubSub() (message.Publisher, message.Subscriber, error) {
	if *broker == "kafka" {
		return kafkamessage.NewPubSub(kafkamessage.Config{Brokers: kafkaBrokers})
	}

	config := amqpmessage.Config{URL: amqpURL}
	if *suffix != "" {
		config.Queues = map[string]string{
			*prefix + "create-label": *prefix + "orders_" + *prefix + "create-label" + *suffix,
			*prefix + "book-pickup":  *prefix + "labels_" + *prefix + "book-pickup" + *suffix,
		}
	}
	return amqpmessage.NewPubSub(config)
}

// setOrderingKey leaves the key to the middleware.
func setOrderingKey(_, _ *message.Message) {}
