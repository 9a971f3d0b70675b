// Command deadletters is a service on RabbitMQ that already handles failures: it retries an event twice, and then
// rejects it into a dead-letter exchange. The tests paste the code of the installation guide into it.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgxpool"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	check(err)
	defer pool.Close()

	logger := watermill.NewSlogLogger(nil)
	config := amqp.NewDurableQueueConfig(os.Getenv("AMQP_URL"))
	config.Consume.NoRequeueOnNack = true
	config.Queue.Arguments = map[string]any{
		"x-dead-letter-exchange":    "",
		"x-dead-letter-routing-key": os.Getenv("DEAD_LETTER_QUEUE"),
	}
	subscriber, err := amqp.NewSubscriber(config, logger)
	check(err)
	check(subscriber.SubscribeInitialize("orders"))
	fmt.Println("ready")

	router := message.NewDefaultRouter(logger)
	router.AddMiddleware(middleware.Retry{MaxRetries: 2, InitialInterval: time.Millisecond}.Middleware)

	db := pool
	router.AddConsumerHandler("create-label", "orders", subscriber, func(msg *message.Message) error {
		fmt.Println("calling the carrier for", string(msg.Payload))
		_, err := db.Exec(msg.Context(), "insert into label (order_id) values ($1)", string(msg.Payload))
		return err
	})

	check(router.Run(ctx))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
