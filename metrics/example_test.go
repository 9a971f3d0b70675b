package metrics_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/metrics"
)

// This example delivers one event three times and then scrapes the metrics.
func Example() {
	const retention = 30 * 24 * time.Hour
	store := idempotencytest.NewMemStore() // in production, use package postgres or sqlstore

	m := metrics.New(store, retention)
	registry := prometheus.NewRegistry()
	registry.MustRegister(m)
	idem, err := idempotency.New(store,
		idempotency.WithSubscriberPrefix("shipping."),
		idempotency.WithRetention(retention),
		idempotency.WithObservers(m.Observe),
	)
	check(err)

	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	check(err)
	idem.Install(router)
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	router.AddConsumerHandler("label", "orders", broker, func(*message.Message) error { return nil })
	go func() { check(router.Run(context.Background())) }()
	<-router.Running()
	for range 3 {
		check(broker.Publish("orders", message.NewMessage("order-placed/O-104", nil)))
	}
	check(router.Close())

	// In production, mount this handler at /metrics. Here we just print the nonzero attempt counters.
	handler := promhttp.HandlerFor(registry, promhttp.HandlerOpts{})
	scrape := httptest.NewRecorder()
	handler.ServeHTTP(scrape, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	for line := range strings.Lines(scrape.Body.String()) {
		if strings.HasPrefix(line, "idempotency_attempts_total") && !strings.HasSuffix(line, " 0\n") {
			fmt.Print(line)
		}
	}
	// Output:
	// idempotency_attempts_total{outcome="duplicate",subscriber="shipping.label",topic="orders"} 2
	// idempotency_attempts_total{outcome="processed",subscriber="shipping.label",topic="orders"} 1
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
