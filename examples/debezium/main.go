// Command debezium keeps a copy of the table "seat (id, guest)" from Debezium's changes, and counts the changes of each seat.
// Its argument is the table's topic, such as cinema.public.seat. See docs/guides/debezium.md.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: debezium TOPIC")
	}
	if err := run(os.Args[1]); err != nil {
		log.Fatal(err)
	}
}

func run(topic string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	pool, err := pgxpool.New(ctx, os.Getenv("IDEMPOTENCY_POSTGRES_URL"))
	if err != nil {
		return err
	}
	defer pool.Close()
	logger := watermill.NewSlogLogger(nil)
	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers:       strings.Split(os.Getenv("IDEMPOTENCY_KAFKA_BROKERS"), ","),
		Unmarshaler:   kafka.DefaultMarshaler{},
		ConsumerGroup: "seats",
	}, 3, logger)
	if err != nil {
		return err
	}
	// If a change fails, parking keeps the later changes of its row behind it.
	router, err := newRouter(ctx, pool, topic, parking.Subscriber("seats.copy", subscriber), logger)
	if err != nil {
		return err
	}
	return router.Run(ctx)
}

func newRouter(ctx context.Context, pool *pgxpool.Pool, topic string, subscriber message.Subscriber, logger watermill.LoggerAdapter) (*message.Router, error) {
	if _, err := pool.Exec(ctx, `
		create table if not exists seat_copy (id bigint primary key, guest text);
		create table if not exists seat_changes (id bigint primary key, n int not null)`); err != nil {
		return nil, err
	}
	store, err := postgres.Open(ctx, pool)
	if err != nil {
		return nil, err
	}
	idem, err := idempotency.New(store, idempotency.WithDebezium(), idempotency.WithLogger(logger))
	if err != nil {
		return nil, err
	}
	router, err := message.NewRouter(message.RouterConfig{}, logger)
	if err != nil {
		return nil, err
	}
	idem.Install(router)
	router.AddConsumerHandler("copy", topic, subscriber, idempotency.ConsumerHandler(copySeat))
	return router, nil
}

type seat struct {
	ID    int64
	Guest *string
}

type change struct {
	Op            string
	Before, After seat
	// Payload holds the change if the record has a schema, which is Kafka Connect's default.
	Payload *change
}

func copySeat(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
	var c change
	err := json.Unmarshal(msg.Payload, &c)
	if err != nil {
		return idempotency.Permanent(err)
	}
	if c.Payload != nil {
		c = *c.Payload
	}
	id := c.After.ID
	switch c.Op {
	case "r", "c", "u":
		_, err = tx.Exec(ctx, "insert into seat_copy values ($1, $2) on conflict (id) do update set guest = $2", id, c.After.Guest)
	case "d":
		id = c.Before.ID
		_, err = tx.Exec(ctx, "delete from seat_copy where id = $1", id)
	default:
		err = idempotency.Permanent(fmt.Errorf("unknown operation %q", c.Op))
	}
	// The row of a snapshot is not a change, and each snapshot repeats it.
	if err != nil || c.Op == "r" {
		return err
	}
	_, err = tx.Exec(ctx, "insert into seat_changes values ($1, 1) on conflict (id) do update set n = seat_changes.n + 1", id)
	return err
}
