package idempotencytest_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

var errBroken = errors.New("broken")

// shop is a service with the production setup and no handlers yet.
type shop struct {
	*idempotencytest.Broker

	idem      *idempotency.Middleware
	router    *message.Router
	publisher *outbox.Publisher
}

func newShop(tb testing.TB, store idempotency.Store, opts ...outbox.Option) *shop {
	tb.Helper()

	s := &shop{Broker: idempotencytest.NewBroker(tb, store), router: message.NewDefaultRouter(nil)}
	s.idem = newMiddleware(tb, store)
	s.idem.Install(s.router)

	var err error
	s.publisher, err = outbox.Open(tb.Context(), s.idem, s.Broker, opts...)
	require.NoError(tb, err)
	return s
}

func newMiddleware(tb testing.TB, store idempotency.Store) *idempotency.Middleware {
	tb.Helper()

	idem, err := idempotency.New(store,
		idempotency.WithSubscriberPrefix("shop."),
		idempotency.WithOrderingKey("order_id"),
		idempotency.WithRetention(30*24*time.Hour),
		idempotency.WithOutgoingIDs(),
		idempotency.WithPause(),
		idempotency.WithLogger(watermill.NopLogger{}),
	)
	require.NoError(tb, err)
	return idem
}

// order returns an event whose ordering key is the first letter of its ID.
func order(id, payload string) *message.Message {
	msg := message.NewMessage(id, []byte(payload))
	msg.Metadata.Set("order_id", id[:1])
	return msg
}

func outgoing(ctx context.Context, payload string) *message.Message {
	return message.NewMessageWithContext(ctx, watermill.NewUUID(), []byte(payload))
}

func write(ctx context.Context, effect string) error {
	tx, err := idempotency.TxFromContext[*idempotencytest.MemTx](ctx)
	if err != nil {
		return err
	}
	return tx.Write(effect)
}

func payloads(messages []*message.Message) []string {
	var all []string
	for _, msg := range messages {
		all = append(all, string(msg.Payload))
	}
	return all
}

// withAndWithoutSynctest runs test on the real clock and on a fake one.
func withAndWithoutSynctest(t *testing.T, test func(t *testing.T)) {
	t.Helper()
	t.Run("Real", func(t *testing.T) {
		t.Parallel()
		test(t)
	})
	t.Run("Synctest", func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, test)
	})
}

type LabelCreated struct{ OrderID string }

func TestDeliverWaitsForEveryKindOfHandler(t *testing.T) {
	t.Parallel()
	withAndWithoutSynctest(t, func(t *testing.T) {
		store := idempotencytest.NewMemStore()
		s := newShop(t, store)
		sub := parking.Wrap(s)

		marshaler := cqrs.JSONMarshaler{GenerateName: cqrs.StructName}
		bus, err := cqrs.NewEventBusWithConfig(s.publisher, cqrs.EventBusConfig{
			GeneratePublishTopic: func(cqrs.GenerateEventPublishTopicParams) (string, error) { return "labels", nil },
			Marshaler:            marshaler,
		})
		require.NoError(t, err)
		processor, err := cqrs.NewEventProcessorWithConfig(s.router, cqrs.EventProcessorConfig{
			GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) { return "labels", nil },
			SubscriberConstructor:  func(cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) { return sub, nil },
			Marshaler:              marshaler,
		})
		require.NoError(t, err)

		charges := 0
		charge := idempotency.Call[string, string]{
			Name: "charge",
			Do: func(context.Context, string, string) (string, error) {
				charges++
				return "receipt", nil
			},
		}

		s.router.AddConsumerHandler("a-label", "orders", sub, func(msg *message.Message) error {
			return errors.Join(write(msg.Context(), "label"), bus.Publish(msg.Context(), LabelCreated{OrderID: "A"}))
		})
		s.router.AddHandler("b-count", "orders", sub, "stats", s.publisher, func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{outgoing(t.Context(), "1")}, write(msg.Context(), "count")
		})
		idempotency.AddOrderedBatchHandler(s.router, "c-batch", "orders", sub, func(msgs []*message.Message) error {
			return write(msgs[0].Context(), fmt.Sprint("batch of ", len(msgs)))
		})
		require.NoError(t, processor.AddHandlers(cqrs.NewEventHandler("pay", func(ctx context.Context, e *LabelCreated) error {
			receipt, err := charge.Once(ctx, e.OrderID, "5 EUR")
			if err != nil {
				return err
			}
			return errors.Join(write(ctx, receipt), s.publisher.Publish("payments", outgoing(ctx, receipt)))
		})))
		s.Start(s.router)

		s.Deliver("orders", order("A1", ""), order("A1", ""))

		require.Equal(t, []string{"label", "count", "batch of 1", "receipt"}, store.Effects())
		require.Equal(t, 1, charges)
		require.Empty(t, s.Published("orders"))
		require.Empty(t, idempotencytest.Parked(t, store))
		for _, topic := range []string{"labels", "stats", "payments"} {
			require.Len(t, s.Published(topic), 1, topic)
			require.Equal(t, "A", s.Published(topic)[0].Metadata.Get("order_id"), topic)
			require.NotEmpty(t, s.Published(topic)[0].Metadata.Get("event_id"), topic)
		}
	})
}

func TestDeliverWaitsForAnOutboxTable(t *testing.T) {
	t.Parallel()
	store := openDatabase(t)
	s := newShop(t, store)

	// The outbox only tries again a second after the first failure.
	var hasFailed atomic.Bool
	slow := publisherFunc(func(topic string, messages ...*message.Message) error {
		if !hasFailed.Swap(true) {
			return errBroken
		}
		return s.Publish(topic, messages...)
	})
	publisher, err := outbox.Open(t.Context(), s.idem, slow, outbox.WithName("labels"))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })
	s.router.AddConsumerHandler("label", "orders", s, func(msg *message.Message) error {
		return publisher.Publish("labels", outgoing(msg.Context(), "label"))
	})
	s.Start(s.router)

	s.Deliver("orders", order("A1", ""))

	require.Equal(t, []string{"label"}, payloads(s.Published("labels")))
}

// openDatabase returns a store whose database has no other test's outbox.
func openDatabase(t *testing.T) *postgres.Store {
	t.Helper()

	config := pgtest.Config(t, 8)
	config.ConnConfig.Database = pgtest.Database(t, "")
	store, err := postgres.Open(t.Context(), pgtest.Open(t, config))
	require.NoError(t, err)
	return store
}

type publisherFunc func(topic string, messages ...*message.Message) error

func (f publisherFunc) Publish(topic string, messages ...*message.Message) error {
	return f(topic, messages...)
}

func (publisherFunc) Close() error { return nil }

func TestDeliverSkipsTheBackoff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := idempotencytest.NewMemStore()
		s := newShop(t, store)
		runs := 0
		s.router.AddConsumerHandler("label", "orders", s, func(msg *message.Message) error {
			if runs++; runs < 10 {
				return errBroken
			}
			return write(msg.Context(), "label")
		})
		s.Start(s.router)
		start := time.Now()

		s.Deliver("orders", order("A1", ""))

		require.Equal(t, []string{"label"}, store.Effects())
		require.Less(t, time.Since(start), 50*time.Millisecond, "simulated time")
	})
}

func TestDeliverParksAnUncertainCall(t *testing.T) {
	t.Parallel()
	withAndWithoutSynctest(t, func(t *testing.T) {
		store := idempotencytest.NewMemStore()
		s := newShop(t, store)
		charges := 0
		charge := idempotency.Call[string, string]{
			Name: "charge",
			Do: func(context.Context, string, string) (string, error) {
				charges++
				return "", idempotency.ErrUncertain
			},
		}
		s.router.AddConsumerHandler("pay", "orders", parking.Wrap(s), func(msg *message.Message) error {
			_, err := charge.Once(msg.Context(), "A", "5 EUR")
			return err
		})
		s.Start(s.router)

		s.Deliver("orders", order("A1", ""))

		require.Equal(t, 1, charges)
		require.Len(t, idempotencytest.Parked(t, store), 1)
	})
}

func TestBrokerFailsInsteadOfHanging(t *testing.T) {
	t.Parallel()

	tests := map[string]struct {
		handler func(s *shop, msg *message.Message) error
		prepare func(s *shop)
		want    string
	}{
		"NoSubscriber": {
			prepare: func(s *shop) { s.Deliver("order", order("A1", "")) },
			want:    `no handler subscribes to topic "order"`,
		},
		"RunFails": {
			prepare: func(s *shop) { s.idem.Install(s.router, "missing") },
			want:    `the router failed to start.*no handler named "missing"`,
		},
		"KeepsFailing": {
			handler: func(*shop, *message.Message) error { return errBroken },
			want:    `message "A1" for handler "shop.label" on topic "orders" keeps failing.*broken`,
		},
		"IsHeld": {
			handler: func(*shop, *message.Message) error { return idempotency.Unavailable(errBroken) },
			want:    `keeps failing.*broken`,
		},
		"Blocks": {
			handler: func(_ *shop, msg *message.Message) error {
				<-msg.Context().Done()
				return msg.Context().Err()
			},
			want: `wasn't acked within 1m0s`,
		},
		"Loops": {
			prepare: func(s *shop) {
				unprotected := message.NewDefaultRouter(nil)
				unprotected.AddHandler("echo", "echoes", s, "echoes", s, message.PassthroughHandler)
				s.Start(unprotected)
				s.Deliver("echoes", order("A1", ""))
			},
			want: `publish to each other in a loop`,
		},
		"OutboxIsStopped": {
			handler: func(s *shop, msg *message.Message) error {
				return errors.Join(s.publisher.Shutdown(), s.publisher.Publish("labels", outgoing(msg.Context(), "")))
			},
			want: `an outbox isn't forwarding its messages \(1 waiting\)`,
		},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				failure := failureOf(t, func(tb testing.TB) {
					tb.Helper()
					s := newShop(tb, idempotencytest.NewMemStore())
					s.router.AddConsumerHandler("label", "orders", s, func(msg *message.Message) error { return test.handler(s, msg) })
					if test.prepare != nil {
						test.prepare(s)
					}
					s.Start(s.router)
					s.Deliver("orders", order("A1", ""))
				})

				require.Regexp(t, test.want, failure)
			})
		})
	}
}

// failureOf returns the text with which test fails.
func failureOf(t *testing.T, test func(tb testing.TB)) string {
	t.Helper()

	tb := &failingTB{TB: t}
	done := make(chan struct{})
	go func() {
		defer close(done)
		test(tb)
	}()
	<-done
	return tb.text.String()
}

type failingTB struct {
	testing.TB

	text strings.Builder
}

func (f *failingTB) Fatalf(format string, args ...any) {
	fmt.Fprintf(&f.text, format, args...)
	runtime.Goexit()
}

// flakyBroker rejects the messages of order A while it's down.
type flakyBroker struct {
	message.Publisher

	isDown atomic.Bool
}

func (b *flakyBroker) Publish(topic string, messages ...*message.Message) error {
	if b.isDown.Load() && messages[0].Metadata.Get("order_id") == "A" {
		return errBroken
	}
	return b.Publisher.Publish(topic, messages...)
}
