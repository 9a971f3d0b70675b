// This program forwards an outbox until its standard input is closed. The test builds it in the
// source tree of the last release. It leaves out WithDelays, so it only sends messages that the
// service has found to be due.
package main

import (
	"context"
	"database/sql"
	"flag"
	"io"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"

	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/outbox"
)

var (
	driver   = flag.String("driver", "", "the database driver")
	database = flag.String("database", "", "the connection string")
	broker   = flag.String("broker", "", "kafka or rabbitmq")
	isKeyed  = flag.Bool("keyed", false, "use outbox.WithKey")
)

func main() {
	flag.Parse()
	if err := forward(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func forward(ctx context.Context) error {
	db, err := sql.Open(*driver, *database)
	if err != nil {
		return err
	}

	toBroker, err := brokers.All[*broker].Publisher()
	if err != nil {
		return err
	}

	var opts []outbox.Option
	if *isKeyed {
		opts = append(opts, outbox.WithKey(func(_ string, msg *message.Message) string { return msg.UUID }))
	}
	publisher, err := outbox.OpenPublisher(ctx, db, stampingPublisher{toBroker}, opts...)
	if err != nil {
		return err
	}

	publisher.Start(ctx, nil)
	if _, err := io.Copy(io.Discard, os.Stdin); err != nil {
		return err
	}
	return publisher.Shutdown()
}

// stampingPublisher tells the consumer who has sent each message, and when.
type stampingPublisher struct {
	message.Publisher
}

func (p stampingPublisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		msg.Metadata.Set("sender", "release")
		msg.Metadata.Set("sent_at", time.Now().Format(time.RFC3339Nano))
	}
	return p.Publisher.Publish(topic, messages...)
}
