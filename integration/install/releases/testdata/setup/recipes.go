package main

import (
	"context"
	"flag"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/rabbitmq/amqp091-go"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// This wiring follows examples/production and docs/guides/rabbitmq.md of fdbe5579.
const wiring = "recipes"

const concurrency = 4

var isInOrder = flag.Bool("in-order", false, "keep all the outbox's messages in order")

func run(untilStop context.Context, router *message.Router) error {
	ctx := context.Background()
	config := must(pgxpool.ParseConfig(*database))
	config.MaxConns = 2*concurrency + 3
	pool := must(pgxpool.NewWithConfig(ctx, config))
	defer pool.Close()
	store := must(postgres.Open(ctx, pool))

	m := metrics.New(store, retention)
	prometheus.MustRegister(m)
	idem := must(idempotency.New(store,
		idempotency.WithSubscriberPrefix(*prefix),
		idempotency.WithObservers(m.Observe),
		idempotency.WithRetention(retention),
		idempotency.WithPause(),
	))
	idem.Install(router)

	var options []outbox.Option
	if !*isInOrder {
		options = append(options, outbox.WithKey(func(_ string, msg *message.Message) string { return orderID(msg) }))
	}
	publisher := must(outbox.OpenPublisher(ctx, stdlib.OpenDBFromPool(pool), newPublisher(), options...))
	defer func() { must(0, publisher.Shutdown()) }()

	orders := newSubscriber(*prefix+"orders", *prefix+"create-label"+*suffix)
	defer orders.Close()
	labels := newSubscriber(*prefix+"labels", *prefix+"book-pickup"+*suffix)
	defer labels.Close()

	byOrder := parking.WithKey(orderID)
	router.AddConsumerHandler("create-label", *prefix+"orders", parking.Wrap(orders, byOrder), createLabel(store.DB(), publisher))
	router.AddConsumerHandler("book-pickup", *prefix+"labels", parking.Wrap(labels, byOrder), bookPickup(store.DB()))

	publisher.Start(untilStop, router)
	return router.Run(untilStop)
}

func newPublisher() message.Publisher {
	if *broker == "rabbitmq" {
		return must(amqpmessage.NewPublisher(configFor("")))
	}

	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Version = sarama.V2_8_0_0
	config.Producer.RequiredAcks = sarama.WaitForAll
	key := func(_ string, msg *message.Message) (string, error) { return orderID(msg), nil }
	return must(kafka.NewPublisher(kafka.PublisherConfig{
		Brokers:               kafkaBrokers,
		Marshaler:             kafka.NewWithPartitioningMarshaler(key),
		OverwriteSaramaConfig: config,
	}, logger))
}

func newSubscriber(topic, name string) message.Subscriber {
	if *broker == "kafka" {
		config := kafka.SubscriberConfig{Brokers: kafkaBrokers, Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: name}
		return must(kafkamessage.Parallel(config, concurrency, logger))
	}

	config := configFor(name)
	deadLetters := config
	deadLetters.Queue.Arguments = amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": 1_000_000_000}
	declareQueue(deadLetters, name+".dead")
	declareQueue(config, topic)
	return must(amqpmessage.ParallelByKey(config, concurrency, orderID, logger))
}

func configFor(handler string) amqp.Config {
	config := amqp.NewDurablePubSubConfig(amqpURL, amqp.GenerateQueueNameTopicNameWithSuffix(handler))
	config.Queue.Arguments = amqp091.Table{
		"x-queue-type":             "quorum",
		"x-single-active-consumer": true,
		"x-dead-letter-exchange":   handler + ".dead",
	}
	config.Marshaler = amqpmessage.Marshaler{}
	return config
}

func declareQueue(config amqp.Config, topic string) {
	subscriber := must(amqp.NewSubscriber(config, logger))
	defer subscriber.Close()
	must(0, subscriber.SubscribeInitialize(topic))
}

func setOrderingKey(outgoing, incoming *message.Message) {
	outgoing.Metadata.Set("key", orderID(incoming))
}
