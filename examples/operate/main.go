// Command operate runs a shop for a look at its operator page and its metrics. It needs no server, because the events come
// from Watermill's GoChannel, and SQLite stores them.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const retention = 30 * 24 * time.Hour

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	listener, err := net.Listen("tcp", "127.0.0.1:8080") //nolint:noctx // it ends with the program
	if err != nil {
		listener, err = net.Listen("tcp", "127.0.0.1:0") //nolint:noctx // another program has that port
	}
	check(err)
	dir, err := os.MkdirTemp("", "idempotency")
	check(err)
	fmt.Printf(`Open the operator page: http://%[1]s/idempotency/
Order O-48220 has failed and waits for you there. Click Retry to process it.

The metrics are at http://%[1]s/metrics
Press Ctrl-C to stop.
`, listener.Addr())
	check(errors.Join(run(ctx, listener, filepath.Join(dir, "shop.db")), os.RemoveAll(dir)))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// run serves the page and the metrics until ctx is done.
func run(ctx context.Context, listener net.Listener, file string) error {
	store, closeStore, err := open(ctx, file)
	if err != nil {
		return err
	}
	defer closeStore()
	if err := writeHistory(ctx, file); err != nil {
		return err
	}
	// The page and the metrics have a pool of their own, so that they do not wait for messages in flight.
	view, closeView, err := open(ctx, file)
	if err != nil {
		return err
	}
	defer closeView()

	m := metrics.New(view, retention)
	registry := prometheus.NewRegistry()
	registry.MustRegister(m)
	mux := http.NewServeMux()
	mux.Handle("/metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	mux.Handle("/idempotency/", operator.WithCorrections(operator.Handler(view, func(*http.Request) (user string, ok bool) {
		return "demo", true // a real service checks who it is
	})))
	server := &http.Server{Handler: mux, ReadHeaderTimeout: 5 * time.Second}
	go func() { _ = server.Serve(listener) }()
	defer func() { _ = server.Close() }()

	idem, err := idempotency.New(store, idempotency.WithRetention(retention), idempotency.WithObserver(m.Observe), idempotency.WithLogger(watermill.NopLogger{}))
	if err != nil {
		return err
	}
	// GoChannel keeps the order of messages only if it waits for each ack.
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	router, err := newRouter(idem, broker)
	if err != nil {
		return err
	}
	go sell(ctx, router, broker)
	return router.Run(ctx)
}

// open returns a store on a pool of its own.
func open(ctx context.Context, file string) (*sqlstore.Store, func(), error) {
	db, err := sql.Open("sqlite", "file:"+file+"?_pragma=journal_mode(WAL)&_pragma=busy_timeout(5000)")
	if err != nil {
		return nil, nil, err
	}
	store, err := sqlstore.Open(ctx, db, sqlstore.SQLite())
	return store, func() { _ = db.Close() }, err
}

func newRouter(idem *idempotency.Middleware, broker *gochannel.GoChannel) (*message.Router, error) {
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	if err != nil {
		return nil, err
	}
	poison, err := middleware.PoisonQueue(broker, "dead")
	if err != nil {
		return nil, err
	}
	router.AddMiddleware(poison)
	idem.Install(router)
	for _, name := range []string{"billing.capture-payment", "search.update-order"} {
		router.AddConsumerHandler(name, "orders", broker, func(*message.Message) error {
			if rand.IntN(2000) == 0 { //nolint:gosec // not a secret
				return errors.New("out of paper")
			}
			return nil
		})
	}
	byOrder := parking.WithKey(func(msg *message.Message) string { return msg.Metadata.Get(orderMetadata) })
	router.AddConsumerHandler("create-label", "orders", parking.Subscriber("shipping.create-label", broker, byOrder), new(shipping).createLabel)
	return router, nil
}

// sell publishes orders. Some come twice, and a few reuse an ID with other content.
func sell(ctx context.Context, router *message.Router, broker *gochannel.GoChannel) {
	<-router.Running()
	_ = broker.Publish("orders", troubledOrders()...)
	tick := time.NewTicker(200 * time.Millisecond)
	defer tick.Stop()
	for i := 1; ctx.Err() == nil; i++ {
		order := newEvent("order-placed", i, `"country": "DE"`)
		_ = broker.Publish("orders", order)
		if i%5 == 0 {
			_ = broker.Publish("orders", order.Copy())
		}
		if i%500 == 0 {
			other := order.Copy()
			other.Payload = []byte(`{"order": "another"}`)
			_ = broker.Publish("orders", other)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
		}
	}
}
