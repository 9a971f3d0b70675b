// Command quickstart crashes a consumer between commit and ack, once for each order, without the middleware and with it.
// It needs no server: Watermill's GoChannel delivers the events, and SQLite stores the labels.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const orders = 10

func main() {
	if err := compare(os.Stdout); err != nil {
		log.Fatal(err)
	}
}

func compare(out io.Writer) error {
	without, err := ship(false)
	if err != nil {
		return err
	}
	with, err := ship(true)
	if err != nil {
		return err
	}
	fmt.Fprintln(out, "            without   with the middleware")
	fmt.Fprintf(out, "orders      %7d   %19d\n", orders, orders)
	fmt.Fprintf(out, "deliveries  %7d   %19d\n", without.deliveries.Load(), with.deliveries.Load())
	fmt.Fprintf(out, "labels      %7d   %19d\n", without.labels, with.labels)
	return nil
}

type counts struct {
	deliveries atomic.Int64
	labels     int
}

// ship publishes the orders, creates their labels and counts.
func ship(isIdempotent bool) (c *counts, err error) {
	ctx := context.Background()
	db, err := sql.Open("sqlite", ":memory:")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	db.SetMaxOpenConns(1) // each connection has an in-memory database of its own
	if _, err := db.ExecContext(ctx, "create table label (order_id text not null)"); err != nil {
		return nil, err
	}
	store, err := sqlstore.Open(ctx, db, sqlstore.SQLite())
	if err != nil {
		return nil, err
	}
	idem, err := idempotency.New(store)
	if err != nil {
		return nil, err
	}

	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	if err != nil {
		return nil, err
	}
	if isIdempotent {
		idem.Install(router)
	}
	c = &counts{}
	router.AddMiddleware(c.crashBeforeFirstAck)
	router.AddConsumerHandler("create-label", "orders", broker, createLabel(store.DB()))
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()
	defer func() { err = errors.Join(err, router.Close(), <-stopped) }()

	for i := range orders {
		order := message.NewMessage(watermill.NewUUID(), fmt.Append(nil, "O-", i))
		if err := broker.Publish("orders", order); err != nil {
			return nil, err
		}
	}
	return c, db.QueryRowContext(ctx, "select count(*) from label").Scan(&c.labels)
}

func createLabel(db *sql.DB) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		_, err := db.ExecContext(msg.Context(), "insert into label (order_id) values (?)", string(msg.Payload))
		return err
	}
}

// crashBeforeFirstAck fails after the handler has committed, so that the broker redelivers the event. To the broker, a crash
// looks the same.
func (c *counts) crashBeforeFirstAck(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		produced, err := next(msg)
		if c.deliveries.Add(1)%2 == 1 {
			return nil, errors.New("crash")
		}
		return produced, err
	}
}
