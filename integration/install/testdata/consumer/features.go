package main

import (
	"context"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/shards"
)

// open calls the optional packages, so that the linker reaches their code. This program is only built, and never run.
func open(ctx context.Context, address string, router *message.Router) (idempotency.Store, message.NoPublishHandlerFunc) {
	pool := must(pgxpool.New(ctx, address))
	publisher := must(outbox.OpenPublisher(ctx, stdlib.OpenDBFromPool(pool), must(amqpmessage.NewPublisher(amqp.Config{}))))
	defer publisher.Shutdown()
	publisher.Start(ctx, router)
	handler := func(msg *message.Message) error { return publisher.Publish("labels", msg) }
	router.AddConsumerHandler("kafka", "orders", parking.Wrap(must(kafkamessage.Parallel(kafka.SubscriberConfig{}, 8, nil))), handler)
	router.AddConsumerHandler("rabbitmq", "orders", must(amqpmessage.ParallelByKey(amqp.Config{}, 8, nil, nil)), handler)
	return must(shards.New(map[string]shards.Shard{"": must(postgres.Open(ctx, pool))}, nil)), handler
}
