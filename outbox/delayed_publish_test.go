package outbox_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func reminder(ctx context.Context, after time.Duration) *message.Message {
	return label(delay.WithContext(ctx, delay.For(after)), "reminder")
}

// count returns the number of rows in one of the service's tables, which a condition may follow.
func (s *service) count(t *testing.T, table string) int {
	t.Helper()
	var rows int
	require.NoError(t, s.pool.QueryRow(t.Context(), "select count(*) from "+s.schema+"."+table).Scan(&rows))
	return rows
}

func (s *service) delayed(t *testing.T) int {
	t.Helper()
	return s.count(t, "idempotency_outbox_delayed")
}

// route has a router deliver one event to a handler that consumes and publishes the topic "orders".
// It returns the middleware's error. afterFailure stands in for a PoisonQueue, and may be nil.
func (s *service) route(
	t *testing.T, publisher message.Publisher, handler message.HandlerFunc, afterFailure func(*message.Message) error,
) error {
	t.Helper()
	return s.routeEvent(t, message.NewMessage(watermill.NewUUID(), nil), publisher, handler, afterFailure)
}

func (s *service) routeEvent(
	t *testing.T, event *message.Message, publisher message.Publisher, handler message.HandlerFunc, afterFailure func(*message.Message) error,
) error {
	t.Helper()
	result := make(chan error, 1)
	router := message.NewDefaultRouter(nil)
	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			returned, err := next(msg)
			if err != nil && afterFailure != nil {
				err = afterFailure(msg)
			}
			result <- err
			return returned, nil
		}
	})

	idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(""), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	idem.Install(router)
	orders := make(subscription, 1)
	defer close(orders)
	router.AddHandler("remind", "orders", orders, "orders", publisher, handler)
	run(t, router)

	orders <- event
	await.Receive(t, event.Acked())
	return <-result
}

func TestDelayedMessageKeepsItsContent(t *testing.T) {
	t.Parallel()
	for _, payloadType := range []string{"bytea", "json", "jsonb"} {
		pgtest.Simulate(t, func(t *testing.T) {
			s := setup(t)
			s.exec(t, "alter table {table} alter payload type "+payloadType+" using null")
			broker := newBroker()
			publisher := s.startJob(t, ignoringDelays(t, broker), outbox.WithDelays())
			addTrace := func(_ context.Context, metadata message.Metadata) message.Metadata {
				metadata.Set("traceparent", "00-1")
				return metadata
			}
			sent := label(context.WithValue(t.Context(), contract.TraceKey{}, addTrace), "\x00é")
			sent.Metadata.Set("event_id", "é1")
			delay.Message(sent, delay.For(time.Second))

			require.NoError(t, publisher.Publish("reminders", sent))

			got := broker.receive(t, 1)[0]
			require.Equal(t, "reminders", got.topic)
			require.Equal(t, sent.UUID, got.UUID)
			require.Equal(t, sent.Payload, got.Payload)
			require.Equal(t, message.Metadata{"event_id": "é1", "traceparent": "00-1"}, got.Metadata)
			require.Contains(t, sent.Metadata, delay.DelayedUntilKey, "the caller's message has changed")
		})
	}
}

func TestOnlyFutureDelaysWait(t *testing.T) {
	t.Parallel()
	forEachStore(t, func(t *testing.T, s *service) {
		broker := newBroker()
		publisher := s.openPublisher(t, broker, outbox.WithDelays())
		publish := func(ctx context.Context) error {
			// A copy of an incoming message can have an old delay as well as a new one.
			copied := reminder(ctx, time.Hour)
			delay.Message(copied, delay.For(time.Nanosecond))
			zero := label(delay.WithContext(ctx, delay.Delay{}), "")

			return publisher.Publish("labels",
				label(ctx, ""), reminder(ctx, time.Hour), reminder(ctx, 0), reminder(ctx, -time.Hour), copied, zero)
		}

		require.NoError(t, s.handle(t, publish))
		require.Equal(t, 4, s.waiting(t))
		require.Equal(t, 2, s.delayed(t))

		require.NoError(t, publish(t.Context()))
		require.Len(t, broker.messages, 4)
		require.Equal(t, 4, s.delayed(t))
		require.Equal(t, 4, s.count(t, "idempotency_outbox_delayed where due_at > now() + interval '30 minutes'"))
	})
}

func TestBrokerFailureStoresNoDelayedMessage(t *testing.T) {
	t.Parallel()
	s := setup(t)
	broker := newBroker()
	broker.refuse = func(*message.Message) error { return errors.New("the broker is down") }
	publisher := s.openPublisher(t, broker, outbox.WithDelays())

	err := publisher.Publish("labels", reminder(t.Context(), time.Hour), label(t.Context(), ""))

	require.ErrorContains(t, err, "the broker is down")
	require.Zero(t, s.delayed(t))
}

func TestReturnedMessageIsDelayed(t *testing.T) {
	t.Parallel()
	s := setup(t)
	broker := newBroker()
	publisher := s.openPublisher(t, broker, outbox.WithDelays())

	err := s.route(t, publisher, func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{reminder(msg.Context(), time.Hour), label(msg.Context(), "")}, nil
	}, nil)

	require.NoError(t, err)
	require.Len(t, broker.messages, 1)
	require.Equal(t, 1, s.delayed(t))
}

func TestBadDelayFailsTheAttempt(t *testing.T) {
	t.Parallel()
	withMetadata := func(key, value string) func(*message.Message) *message.Message {
		return func(event *message.Message) *message.Message {
			// A valid delay in the context mustn't hide the mistake.
			msg := reminder(event.Context(), time.Hour)
			msg.Metadata.Set(key, value)
			return msg
		}
	}

	for want, build := range map[string]func(event *message.Message) *message.Message{
		`can't read the due time "tomorrow"`: withMetadata(delay.DelayedUntilKey, "tomorrow"),
		"is missing":                         withMetadata(delay.DelayedForKey, "1h"),
		"can't store the due time":           withMetadata(delay.DelayedUntilKey, "9999-12-31T23:59:59Z"),
		"skipped as a duplicate": func(event *message.Message) *message.Message {
			again := event.CopyWithContext()
			delay.Message(again, delay.For(time.Hour))
			return again
		},
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			s := setup(t)
			publisher := opaque{s.openPublisher(t, newBroker(), outbox.WithDelays())}

			ignoredErr := s.route(t, publisher, func(msg *message.Message) ([]*message.Message, error) {
				_ = publisher.Publish("orders", build(msg))
				return nil, nil
			}, nil)
			returnedErr := s.route(t, publisher, func(msg *message.Message) ([]*message.Message, error) {
				return []*message.Message{build(msg)}, nil
			}, nil)

			require.ErrorContains(t, ignoredErr, want)
			require.ErrorContains(t, returnedErr, want)
			require.Zero(t, s.count(t, "idempotency_claim"))
			require.Zero(t, s.delayed(t))
		})
	}
}

func TestBadDelayIsLeftToABrokerThatDelays(t *testing.T) {
	t.Parallel()
	s := setup(t)
	broker := newBroker()
	publisher := s.openPublisher(t, broker, outbox.WithBrokerDelays())

	err := s.route(t, publisher, func(event *message.Message) ([]*message.Message, error) {
		msg := label(event.Context(), "")
		msg.Metadata.Set(delay.DelayedUntilKey, "tomorrow")
		return []*message.Message{msg}, publisher.Publish("labels", msg)
	}, nil)

	require.NoError(t, err)
	require.Len(t, broker.messages, 1)
	require.Equal(t, 1, s.waiting(t))
}

func TestDelayNeverStopsADeadLetter(t *testing.T) {
	t.Parallel()
	s := setup(t)
	broker := newBroker()
	publisher := s.openPublisher(t, broker, outbox.WithDelays())
	fail := func(*message.Message) ([]*message.Message, error) { return nil, errors.New("out of stock") }

	for reason, until := range map[string]string{
		"unreadable time": "tomorrow",
		"not UTF-8: \xff": "3000-01-01T00:00:00Z",
		"valid":           "3000-01-01T00:00:00Z",
	} {
		require.NoError(t, s.route(t, publisher, fail, func(msg *message.Message) error {
			msg.Metadata.Set("handler_poisoned", "remind")
			msg.Metadata.Set("reason_poisoned", reason)
			msg.Metadata.Set(delay.DelayedUntilKey, until)
			return publisher.Publish("orders", msg)
		}))
	}

	require.Len(t, broker.messages, 2)

	// DelayOnError needs the metadata for its backoff.
	require.Equal(t, 1, s.count(t, "idempotency_outbox_delayed where envelope like '%_watermill_delayed%'"))
}

func TestDelayedCopyNeedsTheHandlersContext(t *testing.T) {
	t.Parallel()
	s := setup(t)
	publisher := s.openPublisher(t, newBroker(), outbox.WithDelays())

	err := s.route(t, publisher, func(msg *message.Message) ([]*message.Message, error) {
		again := msg.Copy()
		delay.Message(again, delay.For(time.Hour))
		return nil, publisher.Publish("orders", again)
	}, nil)

	require.ErrorContains(t, err, "CopyWithContext")
	require.Zero(t, s.delayed(t))
}

func TestCallbackCannotDelayItsOwnEvent(t *testing.T) {
	t.Parallel()
	s := setup(t)
	publisher := s.openPublisher(t, newBroker(), outbox.WithDelays())
	var publishErr error

	err := s.route(t, publisher, func(msg *message.Message) ([]*message.Message, error) {
		return nil, idempotency.AfterCommit(msg.Context(), func(ctx context.Context) error {
			again := reminder(ctx, time.Hour)
			again.UUID = msg.UUID
			publishErr = publisher.Publish("orders", again)
			return nil
		})
	}, nil)

	require.NoError(t, err)
	require.ErrorContains(t, publishErr, "skipped as a duplicate")
}

func TestReturnedDelayWithBinaryMetadataFailsBeforeTheCommit(t *testing.T) {
	t.Parallel()
	s := setup(t)
	publisher := s.openPublisher(t, newBroker(), outbox.WithDelays())

	err := s.route(t, publisher, func(event *message.Message) ([]*message.Message, error) {
		msg := reminder(event.Context(), time.Hour)
		msg.Metadata.Set("binary", "\xff")
		return []*message.Message{msg}, nil
	}, nil)

	require.ErrorContains(t, err, "isn't valid UTF-8")
	require.Zero(t, s.count(t, "idempotency_claim"))
}

func TestDelayWithoutContextDoesNotWaitForItsOwnHandlerForever(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setupWith(t, pgtest.Config(t, 1))
		publisher := s.openPublisher(t, newBroker(), outbox.WithDelays())
		onlyConn, err := s.pool.Acquire(t.Context())
		require.NoError(t, err)
		defer onlyConn.Release()

		err = publisher.Publish("labels", reminder(context.Background(), time.Hour))

		require.ErrorContains(t, err, "if you're publishing from a handler, pass the handler's context")
	})
}

func TestDelaysNeedTheirPrivilegesAtStartup(t *testing.T) {
	t.Parallel()
	s := setup(t)
	s.openPublisher(t, newBroker(), outbox.WithDelays())
	role, db := s.newRole(t)
	s.exec(t, "grant usage on schema "+s.schema+" to "+role)
	s.exec(t, "grant all on {table}, {table}_offset_seq to "+role)
	s.exec(t, "grant select, insert, delete on {table}_delayed to "+role)
	open := func() error {
		_, err := outbox.OpenPublisher(t.Context(), db, newBroker(), outbox.WithSchema(s.schema), outbox.WithDelays())
		return err
	}

	require.NoError(t, open())
	for _, privilege := range []string{"select", "insert", "delete"} {
		s.exec(t, "revoke "+privilege+" on {table}_delayed from "+role)
		require.ErrorIs(t, open(), idempotency.ErrSetup, privilege)
		s.exec(t, "grant "+privilege+" on {table}_delayed to "+role)
	}
}

// Both copies have the handler's context, event ID and topic, but only the handler's own is a mistake.
func TestDeadLetterIsNotMarkedAsRepublished(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		publisher, tx := s.openPublisher(t, broker), s.begin(t)
		var copied *message.Message
		fail := func(msg *message.Message) ([]*message.Message, error) {
			copied = msg.Copy()
			copied.SetContext(outbox.InTx(msg.Context(), tx))
			return nil, errors.Join(errPaper, publisher.Publish("orders", copied))
		}

		require.NoError(t, s.route(t, publisher, fail, func(*message.Message) error {
			copied.Metadata.Set("handler_poisoned", "remind")
			return publisher.Publish("orders", copied)
		}))
		require.NoError(t, tx.Commit())

		require.Equal(t, 2, s.waiting(t))
		s.forward(t, broker)
		require.Contains(t, await.Receive(t, broker.messages).Metadata, "idempotency_republished")
		require.NotContains(t, await.Receive(t, broker.messages).Metadata, "idempotency_republished")
	})
}

func TestDeadLetterSkipsItsDelayOnlyIfItCanNeverBeStored(t *testing.T) {
	t.Parallel()
	s, broker, log := setup(t), newBroker(), &logtest.Log{}
	publisher := s.openPublisher(t, broker, outbox.WithDelays(), outbox.WithLogger(log.Logger()))
	fail := func(*message.Message) ([]*message.Message, error) { return nil, errPaper }
	poison := func(change func(*message.Message), others ...*message.Message) error {
		return s.route(t, publisher, fail, func(msg *message.Message) error {
			msg.Metadata.Set("handler_poisoned", "remind")
			delay.Message(msg, delay.For(time.Hour))
			change(msg)
			return publisher.Publish("orders", append([]*message.Message{msg}, others...)...)
		})
	}
	spoil := func(msg *message.Message) { msg.Metadata.Set("binary", "\xff") }

	finished := s.begin(t)
	require.NoError(t, finished.Rollback())
	require.NoError(t, poison(func(msg *message.Message) { msg.SetContext(outbox.InTx(msg.Context(), finished)) }))
	require.Equal(t, 1, s.count(t, "idempotency_outbox_delayed where envelope not like '%republished%'"))

	ordinary := reminder(t.Context(), time.Hour)
	spoil(ordinary)
	require.ErrorContains(t, publisher.Publish("orders", ordinary), "not UTF-8")
	require.ErrorContains(t, poison(spoil, reminder(t.Context(), time.Hour)), "not UTF-8")

	s.exec(t, "alter table {table}_delayed add constraint broken check (false) not valid")
	require.ErrorContains(t, poison(func(*message.Message) {}), "broken")
	require.Empty(t, broker.messages)

	broker.refuse = func(*message.Message) error { return errors.New("the broker is down") }
	require.ErrorContains(t, poison(spoil), "the broker is down")
	require.Len(t, log.With("ERROR", "delayed dead letter", "not UTF-8"), 1)
}

func TestDelayedMessageIsStoredDuringAShutdown(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		publisher := s.startJob(t, gochannel.NewGoChannel(gochannel.Config{}, nil), outbox.WithDelays())
		ctx, cancel := context.WithCancel(t.Context())
		cancel()

		// A closed GoChannel refuses even an empty list of messages.
		publisher.end(t)
		pass(2 * outbox.LogAfter)

		require.NoError(t, publisher.Publish("labels", reminder(ctx, time.Hour)))
		require.Equal(t, 1, s.delayed(t))
		require.Len(t, publisher.log.With("isn't forwarding"), 1)
	})
}

func TestDelayedTableIsCreatedNextToItsOutbox(t *testing.T) {
	t.Parallel()
	s := setup(t)
	config := pgtest.Config(t, 2)
	newer := pgtest.Schema(t)
	config.ConnConfig.RuntimeParams["search_path"] = newer + "," + s.schema
	db := openDB(t, pgtest.Open(t, config))

	// The service has already run at a time when the first schema didn't exist.
	s.exec(t, "drop schema "+newer)
	require.NoError(t, outbox.Migrate(t.Context(), db))
	s.exec(t, "create schema "+newer)

	_, err := outbox.OpenPublisher(t.Context(), db, newBroker(), outbox.WithDelays())

	require.NoError(t, err)
	require.Zero(t, s.delayed(t))
}
