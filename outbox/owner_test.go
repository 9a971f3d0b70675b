package outbox_test

import (
	"context"
	"crypto/rand"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// The tests for all databases are in integration/internal/outboxtest.

// protectedRouter returns a router with a middleware for each prefix, and has publisher wait for it.
func (s *service) protectedRouter(t *testing.T, publisher *outbox.Publisher, prefixes ...string) *message.Router {
	t.Helper()
	router := message.NewDefaultRouter(nil)
	publisher.Start(t.Context(), router)

	for _, prefix := range prefixes {
		idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(prefix), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		idem.Install(router, prefix)

		orders := make(subscription)
		context.AfterFunc(t.Context(), func() { close(orders) })
		router.AddConsumerHandler(prefix, "orders", orders, func(*message.Message) error { return nil })
	}
	return router
}

// startError returns the error that keeps router from running, if any.
func startError(t *testing.T, router *message.Router) error {
	t.Helper()
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(t.Context()) }()

	select {
	case err := <-stopped:
		return err
	case <-router.Running():
		return nil
	}
}

func TestServiceIsRecognizedByItsSubscriberOptions(t *testing.T) {
	t.Parallel()
	for _, option := range []func(name string) idempotency.Option{
		idempotency.WithSubscriberPrefix,
		idempotency.WithSubscriberID,
		func(name string) idempotency.Option {
			return idempotency.WithSubscriberIDs(map[string]string{"ship": name})
		},
	} {
		s, name := setup(t), rand.Text()
		s.openPublisher(t, newBroker(), outbox.WithOwner(name)).Start(t.Context(), nil)

		_, err := outbox.New(t.Context(), s.db, outbox.WithSchema(s.schema))
		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.Regexp(t, `in a test .*outbox.WithOwner\("`+name+`"\).*outbox.WithName\("\w+"\)$`, err.Error())

		_, err = idempotency.New(s.store, option(name))
		require.NoError(t, err)
		_, err = outbox.New(t.Context(), s.db, outbox.WithSchema(s.schema))
		require.NoError(t, err)
	}
}

func TestModuleMayOpenItsOutboxBeforeItsMiddleware(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker, prefix, named := setup(t), newBroker(), rand.Text(), outbox.WithName("billing")
		earlier := s.openPublisher(t, newBroker(), named, outbox.WithOwner(prefix))
		earlier.Start(t.Context(), nil)
		require.NoError(t, earlier.Shutdown())
		_, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix("orders."))
		require.NoError(t, err)

		publisher := s.openPublisher(t, broker, named)
		run(t, s.protectedRouter(t, publisher, prefix))

		tx := s.begin(t)
		require.NoError(t, publisher.Publish("labels", label(outbox.InTx(t.Context(), tx), "")))
		require.NoError(t, tx.Commit())
		await.Receive(t, broker.messages)
	})
}

// The module later becomes a service of its own, which has to be recognized by its prefix.
func TestModuleMayStartItsOutboxBeforeItsMiddleware(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, prefix, named := setup(t), rand.Text(), outbox.WithName("billing")
		for range 40 {
			_, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(rand.Text()))
			require.NoError(t, err)
		}
		run(t, s.protectedRouter(t, s.openPublisher(t, newBroker(), named), prefix))

		_, err := outbox.New(t.Context(), s.db, outbox.WithSchema(s.schema), named, outbox.WithOwner(prefix))

		require.NoError(t, err)
	})
}

// Both services open the outbox before it has an owner.
func TestServiceThatStartsSecondIsRefused(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, ofBilling := setup(t), newBroker()
		shipping := s.openPublisher(t, newBroker(), order, outbox.WithDelays())
		billing := s.openPublisher(t, ofBilling, order, outbox.WithDelays(), outbox.WithOwner("Billing."), outbox.WithLogger(watermill.NopLogger{}))
		shipping.Start(t.Context(), message.NewDefaultRouter(nil))
		s.publish(t, "1")

		router := s.protectedRouter(t, billing, "billing.")
		require.ErrorContains(t, startError(t, router), `outbox.WithName("billing")`)

		tx := s.begin(t)
		require.ErrorIs(t, billing.Publish("labels", label(outbox.InTx(t.Context(), tx), "")), idempotency.ErrSetup)
		require.NoError(t, tx.Commit())
		require.ErrorIs(t, billing.Publish("labels", reminder(t.Context(), time.Hour)), idempotency.ErrSetup)

		billing.Start(t.Context(), nil)
		pass(time.Second)
		require.NoError(t, billing.Shutdown())
		require.Empty(t, ofBilling.messages)
		require.Equal(t, 1, s.waiting(t))
		require.Zero(t, s.delayed(t))
	})
}

func TestServicesInOneProcess(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker, quiet := setup(t), newBroker(), outbox.WithLogger(watermill.NopLogger{})
		run(t, s.protectedRouter(t, s.openPublisher(t, broker), "shipping.", "returns."))

		// A shared broker publisher can't get the wrong messages, and a shared prefix is another instance.
		run(t, s.protectedRouter(t, s.openPublisher(t, broker), "shipping.", "labels."))
		run(t, s.protectedRouter(t, s.openPublisher(t, broker), "stock."))

		billing := s.openPublisher(t, newBroker(), quiet)
		require.ErrorContains(t, startError(t, s.protectedRouter(t, billing, "billing.")), `outbox.WithName("billing")`)
		err := billing.Publish("labels", label(outbox.InTx(t.Context(), s.begin(t)), ""))
		require.ErrorIs(t, err, idempotency.ErrSetup)

		run(t, s.protectedRouter(t, s.openPublisher(t, newBroker(), outbox.WithName("billing")), "billing."))
	})
}
