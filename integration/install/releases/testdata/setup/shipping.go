// Command setup is the production example with a second handler, which reads the first one's messages. It's built with either
// recipes.go or pubsub.go.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/postgres"
)

const retention = 30 * 24 * time.Hour

var (
	broker   = flag.String("broker", "", "kafka or rabbitmq")
	database = flag.String("database", "", "the connection string")
	prefix   = flag.String("prefix", "", "the start of every subscriber ID and topic")
	suffix   = flag.String("suffix", "", "what a group's or queue's name has after the subscriber ID")

	kafkaBrokers = strings.Split(os.Getenv("IDEMPOTENCY_KAFKA_BROKERS"), ",")
	amqpURL      = os.Getenv("IDEMPOTENCY_AMQP_URL")
	logger       = watermill.NopLogger{}
)

func main() {
	flag.Parse()

	// The test stops the service by closing its input.
	ctx, stop := context.WithCancel(context.Background())
	go func() {
		must(io.Copy(io.Discard, os.Stdin))
		stop()
	}()

	router := message.NewDefaultRouter(logger)
	go func() {
		<-router.Running()
		fmt.Println("running")
	}()

	err := run(ctx, router)
	if errors.Is(err, idempotency.ErrSetup) {
		fmt.Printf("refused: %q\n", err)
		return
	}
	must(0, err)
}

func createLabel(db postgres.Pool, publisher message.Publisher) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		ctx := msg.Context()
		if must(db.Exec(ctx, "select from bug where event_id = $1", msg.UUID)).RowsAffected() > 0 {
			return idempotency.Permanent(errors.New("bug"))
		}
		if err := write(db, "create-label", msg); err != nil {
			return err
		}

		created := message.NewMessageWithContext(ctx, watermill.NewUUID(), msg.Payload)
		created.Metadata.Set(idempotency.EventIDMetadata, idempotency.OutgoingID(ctx, "label-created"))
		setOrderingKey(created, msg)
		return publisher.Publish(*prefix+"labels", created)
	}
}

func bookPickup(db postgres.Pool) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error { return write(db, "book-pickup", msg) }
}

func write(db postgres.Pool, handler string, msg *message.Message) error {
	ctx := msg.Context()
	key, _ := idempotency.KeyFromContext(ctx)
	partition, _ := kafka.MessagePartitionFromCtx(ctx)

	const insert = "insert into effect (handler, wiring, event_key, number, event_id, partition) values ($1, $2, $3, $4::text::int, $5, $6)"
	_, err := db.Exec(ctx, insert, handler, wiring, orderID(msg), string(msg.Payload), key.EventID, partition)
	return err
}

func orderID(msg *message.Message) string { return msg.Metadata.Get("key") }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
