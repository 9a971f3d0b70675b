package outbox_test

import (
	"context"
	"database/sql"
	"errors"
	"maps"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// ignoringDelays disguises b as a wrapper around a publisher that's known to ignore delays.
func ignoringDelays(t *testing.T, b *broker) message.Publisher {
	t.Helper()
	known, err := watermillsql.NewPublisher(&sql.DB{}, watermillsql.PublisherConfig{SchemaAdapter: watermillsql.DefaultPostgreSQLSchema{}}, nil)
	require.NoError(t, err)
	return disguised{Publisher: known, publish: b.Publish}
}

type disguised struct {
	message.Publisher
	publish func(topic string, messages ...*message.Message) error
}

func (d disguised) Publish(topic string, messages ...*message.Message) error {
	return d.publish(topic, messages...)
}

func TestDelayMetadataReachesOnlyThoseWhoNeedIt(t *testing.T) {
	t.Parallel()
	for _, reader := range []string{"Nobody", "Broker", "UnknownBroker", "DelayOnError"} {
		t.Run(reader, func(t *testing.T) {
			t.Parallel()
			inBothOrders(t, func(t *testing.T, order outbox.Option) {
				s, broker := setup(t), newBroker()
				destination := ignoringDelays(t, broker)
				switch reader {
				case "Broker":
					destination, _ = delay.NewPublisher(destination, delay.PublisherConfig{})
				case "UnknownBroker":
					destination = broker
				}
				publisher := s.startJob(t, destination, order, outbox.WithDelays())
				bare, err := outbox.New(t.Context(), s.db, outbox.WithSchema(s.schema), outbox.WithDelays())
				require.NoError(t, err)

				for _, duration := range []time.Duration{-time.Minute, 0, 2 * time.Second} {
					build := func(ctx context.Context) *message.Message {
						msg := label(ctx, "")
						delay.Message(msg, delay.For(duration))
						if reader == "DelayOnError" {
							msg.Metadata.Set("handler_poisoned", "ship")
						}
						return msg
					}

					require.NoError(t, publisher.Publish("labels", build(t.Context())))
					require.NoError(t, s.handle(t, func(ctx context.Context) error {
						require.NoError(t, bare.Publish("labels", build(ctx)))
						return publisher.Publish("labels", build(ctx))
					}))

					want := duration.String()
					if reader == "Nobody" {
						want = ""
					}
					for _, got := range broker.receive(t, 3) {
						require.Equal(t, want, got.Metadata.Get(delay.DelayedForKey))
					}
				}
			})
		})
	}
}

func TestContextBeatsAnInheritedDelay(t *testing.T) {
	t.Parallel()
	s := setup(t)
	publisher := s.openPublisher(t, newBroker(), outbox.WithDelays())

	for _, inherited := range []time.Duration{time.Hour, 100 * time.Hour} {
		event := label(t.Context(), "")
		delay.Message(event, delay.For(inherited))

		require.NoError(t, s.routeEvent(t, event, publisher, func(msg *message.Message) ([]*message.Message, error) {
			deadline := func(ctx context.Context, after time.Duration) *message.Message {
				copied := reminder(ctx, after)
				maps.Copy(copied.Metadata, msg.Metadata)
				return copied
			}
			returned := []*message.Message{deadline(msg.Context(), 10*time.Hour), deadline(context.Background(), 10*time.Hour)}
			published := deadline(msg.Context(), 10*time.Hour)

			// A delay that the handler sets in the metadata still wins, even if it changes its event.
			delay.Message(msg, delay.For(10*time.Hour))
			return returned, publisher.Publish("deadlines", published, deadline(msg.Context(), time.Minute))
		}, nil))
	}

	require.Equal(t, 8, s.count(t, "idempotency_outbox_delayed where due_at - now() between '9 hours' and '11 hours'"))
}

func TestRelayMayPassOnItsEventsDelay(t *testing.T) {
	t.Parallel()
	s := setup(t)
	publisher := s.openPublisher(t, newBroker(), outbox.WithDelays())

	for _, inherited := range []time.Duration{-time.Hour, time.Hour} {
		event := label(t.Context(), "")
		delay.Message(event, delay.For(inherited))

		require.NoError(t, s.routeEvent(t, event, publisher, func(msg *message.Message) ([]*message.Message, error) {
			return nil, publisher.Publish("orders", msg.CopyWithContext())
		}, nil))
	}

	require.Equal(t, 1, s.waiting(t))
	require.Equal(t, 1, s.delayed(t))
}

func TestRejectedDelayedMessageIsNamedUntilItIsDeleted(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		s.exec(t, "alter table {table} alter payload type jsonb using null")
		s.storeBurst(t, 50)
		s.exec(t, "update {table}_delayed set envelope = 'not JSON' where id in (1, 27)")
		publisher := s.startJob(t, broker, outbox.WithDelays())

		pass(3 * outbox.LogAfter)
		require.Len(t, broker.messages, 48)
		require.Len(t, publisher.log.With("rejects some", "idempotency_outbox_delayed where id in (1,27)"), 1)

		s.exec(t, `update {table}_delayed set envelope = '{"destination_topic": "burst"}' where id = 27`)
		pass(3 * time.Second)
		require.Len(t, broker.messages, 49)

		s.exec(t, "delete from {table}_delayed where id in (1)")
		pass(3 * time.Second)
		require.Len(t, publisher.log.With("outbox has recovered"), 1)
	})
}

// crashing is a publisher whose process stops before it can publish anything.
type crashing struct {
	message.Publisher
	stop func()
}

func (c crashing) Publish(string, ...*message.Message) error {
	c.stop()
	return errors.New("the process has stopped")
}

func TestReturnedMessagesKeepTheirOwnDelays(t *testing.T) {
	t.Parallel()
	handler := func(event *message.Message) ([]*message.Message, error) {
		expired := reminder(event.Context(), -time.Hour)
		expired.Metadata.Set("binary", "\xff")
		returned := []*message.Message{label(event.Context(), ""), expired}

		shared := maps.Clone(event.Metadata)
		for _, after := range []time.Duration{10 * time.Hour, 20 * time.Hour} {
			deadline := reminder(context.Background(), after)
			deadline.Metadata = shared
			returned = append(returned, deadline)
		}
		return returned, nil
	}

	for _, test := range []struct {
		inherited time.Duration
		restarts  bool
	}{{-time.Hour, true}, {time.Hour, true}, {time.Hour, false}} {
		pgtest.Simulate(t, func(t *testing.T) {
			s, broker := setup(t), newBroker()
			publisher := s.openPublisher(t, ignoringDelays(t, broker), outbox.WithDelays())
			event := label(t.Context(), "")
			delay.Message(event, delay.For(test.inherited))

			if test.restarts {
				s.crashAfterCommit(t, event.Copy(), publisher, handler)
			}
			require.NoError(t, s.routeEvent(t, event, publisher, handler, nil))

			require.Len(t, broker.messages, 2, test)
			require.NotContains(t, broker.receive(t, 1)[0].Metadata, delay.DelayedUntilKey)
			const hoursLeft = "idempotency_outbox_delayed where round(date_part('epoch', due_at - statement_timestamp()) / 3600)"
			require.Equal(t, 1, s.count(t, hoursLeft+" = 10"), test)
			require.Equal(t, 1, s.count(t, hoursLeft+" = 20"), test)
		})
	}
}

// crashAfterCommit is like routeEvent, but leaves the returned messages unpublished.
func (s *service) crashAfterCommit(t *testing.T, event *message.Message, to message.Publisher, handler message.HandlerFunc) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	orders := make(subscription, 1)
	orders <- event
	context.AfterFunc(ctx, func() { close(orders) })

	router := message.NewDefaultRouter(nil)
	idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	idem.Install(router)
	router.AddHandler("remind", "orders", orders, "orders", crashing{Publisher: to, stop: stop}, handler)

	require.NoError(t, router.Run(ctx))
	require.Equal(t, 1, s.count(t, "idempotency_claim"))
}

// During a rollout, a message may be stored with WithDelays and forwarded without, or the reverse.
func TestOnlyAServedDelayIsRemoved(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		with, without := []outbox.Option{outbox.WithDelays()}, []outbox.Option{outbox.WithBrokerDelays()}

		for i, test := range []struct {
			stores, forwards []outbox.Option
			after            time.Duration
			want             string
		}{
			{without, with, time.Hour, "1h0m0s"},
			{without, with, -time.Hour, ""},
			{without, without, -time.Hour, "-1h0m0s"},
			{with, without, -time.Hour, ""},
		} {
			publisher := s.openPublisher(t, ignoringDelays(t, broker), test.stores...)
			tx := s.begin(t)
			require.NoError(t, publisher.Publish("labels", reminder(outbox.InTx(t.Context(), tx), test.after)))
			require.NoError(t, tx.Commit())

			s.startJob(t, ignoringDelays(t, broker), test.forwards...).end(t)

			require.Equal(t, test.want, broker.receive(t, 1)[0].Metadata.Get(delay.DelayedForKey), i)
		}
	})
}
