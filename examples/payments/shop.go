package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"net/http"
	"strings"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// shop is a service that charges each order and confirms it by email.
type shop struct {
	name string

	// usesOnce is whether the handlers call the provider through Call.Once.
	usesOnce bool

	// sendsKeys is whether requests carry an idempotency key, which lets the provider ignore
	// repeats.
	sendsKeys bool

	// run sets the remaining fields.
	providerURL string
	results
}

// results summarizes what happened to a shop's orders.
type results struct {
	charges        int
	doubleCharges  int
	missingCharges int
	mails          int

	// uncertainCharges counts the calls for which the shop doesn't know whether it charged the
	// card.
	uncertainCharges int
}

// run gives the shop its own provider and database, processes all the events and records the
// results.
func (s *shop) run(start providerStarter) (err error) {
	ctx := context.Background()

	url, stopProvider, err := start(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stopProvider()) }()
	s.providerURL = url

	db, err := sql.Open("sqlite", ":memory:")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	db.SetMaxOpenConns(1) // Each connection would get a separate in-memory database.

	const createTable = "create table receipt (kind text, order_id text, id text, primary key (kind, order_id))"
	if _, err := db.ExecContext(ctx, createTable); err != nil {
		return err
	}

	store, err := sqlstore.Open(ctx, db, sqlstore.SQLite())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, store.DB().Close()) }()

	if err := s.processEvents(ctx, store); err != nil {
		return err
	}
	return s.recordResults(ctx, store)
}

// processEvents publishes the events, and returns once the handlers have finished with them.
func (s *shop) processEvents(ctx context.Context, store *sqlstore.Store) error {
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	router, err := s.newRouter(store, broker) //nolint:contextcheck // Handlers use the context of their message.
	if err != nil {
		return err
	}

	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(ctx) }()
	select {
	case <-router.Running():
	case err := <-stopped:
		return err
	}

	publishErr := publishEvents(broker)
	closeErr := router.Close()
	runErr := <-stopped
	return errors.Join(publishErr, closeErr, runErr)
}

func publishEvents(publisher message.Publisher) error {
	for _, order := range events {
		msg := message.NewMessage(watermill.NewUUID(), []byte(order))
		if err := publisher.Publish("orders", msg); err != nil {
			return err
		}
	}
	return nil
}

func (s *shop) newRouter(store *sqlstore.Store, broker *gochannel.GoChannel) (*message.Router, error) {
	idem, err := idempotency.New(store,
		idempotency.WithSubscriberPrefix("payments."),
		idempotency.WithLogger(watermill.NopLogger{}),
	)
	if err != nil {
		return nil, err
	}
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	if err != nil {
		return nil, err
	}

	poisonQueue, err := middleware.PoisonQueue(broker, "orders.dead")
	if err != nil {
		return nil, err
	}
	router.AddMiddleware(poisonQueue)
	idem.Install(router)

	router.AddConsumerHandler("capture-payment", "orders", broker, s.handler(store.DB(), s.captureCall()))
	router.AddConsumerHandler("confirm-order", "orders", broker, s.handler(store.DB(), s.confirmCall()))
	return router, nil
}

// recordResults asks the store which charges are uncertain, and the provider what it actually did.
func (s *shop) recordResults(ctx context.Context, store *sqlstore.Store) error {
	const anyAge = 0
	openCalls, err := store.OpenCalls(ctx, "capture", anyAge, orderCount)
	if err != nil {
		return err
	}
	s.uncertainCharges = len(openCalls)

	executed, err := s.fetchExecuted(ctx)
	if err != nil {
		return err
	}

	chargedOrders := 0
	for path, times := range executed {
		switch {
		case strings.HasPrefix(path, chargePath):
			chargedOrders++
			s.charges += times
		case strings.HasPrefix(path, mailPath):
			s.mails += times
		}
	}
	s.doubleCharges = s.charges - chargedOrders
	s.missingCharges = orderCount - chargedOrders
	return nil
}

// fetchExecuted returns how many requests the provider has executed for each path.
func (s *shop) fetchExecuted(ctx context.Context) (map[string]int, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, s.providerURL+executedPath, nil)
	if err != nil {
		return nil, err
	}

	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = res.Body.Close() }()

	var executed map[string]int
	err = json.NewDecoder(res.Body).Decode(&executed)
	return executed, err
}
