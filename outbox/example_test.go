package outbox_test //nolint:testableexamples // The example needs PostgreSQL, so TestExample checks its output.

import (
	"context"
	"fmt"
	"log"
	"os"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// A handler publishes through the outbox. Its event is delivered twice, but only one message is stored and forwarded.
//
// Set DATABASE_URL to a database in which the example may create the library's tables. It prints:
//
//	stored messages: 1
//	the broker got: label for order-7
func Example() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	check(err)
	defer pool.Close()
	store, err := postgres.Open(ctx, pool)
	check(err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberID("example.create-label"))
	check(err)

	db := stdlib.OpenDBFromPool(pool)
	defer func() { check(db.Close()) }()
	// The name is optional. Here it keeps the example from forwarding the messages of a real service.
	check(outbox.Migrate(ctx, db, outbox.WithName("example")))
	box, err := outbox.New(ctx, db, outbox.WithName("example"))
	check(err)

	createLabel := idem.Middleware(func(event *message.Message) ([]*message.Message, error) {
		created := message.NewMessage(watermill.NewUUID(), []byte("label for "+string(event.Payload)))
		created.Metadata.Set(idempotency.EventIDMetadata, idempotency.OutgoingID(event.Context(), "label-created"))
		// The outbox finds the handler's transaction in this context.
		created.SetContext(event.Context())
		return nil, box.Publish("labels", created)
	})
	eventID := watermill.NewUUID()
	for range 2 {
		_, err := createLabel(message.NewMessage(eventID, []byte("order-7")))
		check(err)
	}
	stored, _, err := box.Backlog(ctx)
	check(err)
	fmt.Println("stored messages:", stored)

	// GoChannel stands in for Kafka or RabbitMQ. A real service runs Forward from its start.
	broker := gochannel.NewGoChannel(gochannel.Config{}, nil)
	labels, err := broker.Subscribe(ctx, "labels")
	check(err)
	var forwarding sync.WaitGroup
	forwarding.Go(func() { check(box.Forward(ctx, broker, nil)) })

	msg := <-labels
	fmt.Println("the broker got:", string(msg.Payload))
	msg.Ack()
	stop()
	forwarding.Wait()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
