package outbox_test

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// The simulated clock stands still unless somebody pauses, so these tests see exactly whether a message has waited for a poll.

// inBothOrders runs a simulation with one order for all messages, and with their payloads as ordering keys.
func inBothOrders(t *testing.T, test func(t *testing.T, order outbox.Option)) {
	t.Helper()
	for name, key := range map[string]func(string, *message.Message) string{
		"total": nil,
		"keyed": func(_ string, msg *message.Message) string { return string(msg.Payload) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) { test(t, outbox.WithKey(key)) })
		})
	}
}

// pass lets d pass, and then waits until all goroutines have done what is due.
func pass(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

// tracer sees the statements of a pool.
type tracer struct {
	statements, transactions atomic.Int64
	// conn has run the last statement.
	conn atomic.Pointer[pgx.Conn]
	// before may delay a statement.
	before func(ctx context.Context, statement string)
}

func (r *tracer) TraceQueryStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	r.conn.Store(conn)
	if r.statements.Add(1); strings.HasPrefix(data.SQL, "begin") {
		r.transactions.Add(1)
	}
	if r.before != nil {
		r.before(ctx, data.SQL)
	}
	return ctx
}

func (*tracer) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

// traced returns another instance, which has a pool of one connection.
func (s *service) traced(t *testing.T, r *tracer, opts ...outbox.Option) *service {
	t.Helper()
	config := pgtest.ShareClock(pgtest.Config(t, 1), s.schema)
	config.ConnConfig.Tracer = r
	return s.instance(t, openDB(t, pgtest.Open(t, config)), opts...)
}

func TestCommitWakesTheForwarder(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker := setup(t), newBroker()
		publisher := s.openPublisher(t, broker, order)
		publisher.Start(t.Context(), nil)
		inSavepoint := func(ctx context.Context) error {
			return pgx.BeginFunc(ctx, s.store.(*postgres.Store).DB(), func(tx pgx.Tx) error {
				return publisher.Publish("labels", label(outbox.InTx(ctx, tx), ""))
			})
		}
		handlers := []func(ctx context.Context) error{
			func(ctx context.Context) error { return publisher.Publish("labels", label(ctx, "")) },
			inSavepoint,
			// Another outbox on the same table has a place that a failover has outdated.
			func(ctx context.Context) error { s.ForgetServer(); return s.Publish("labels", label(ctx, "")) },
		}

		for i, handler := range handlers {
			pass(time.Millisecond)
			require.NoError(t, s.handle(t, func(ctx context.Context) error {
				err := handler(ctx)
				// A wake before the commit would find nothing.
				pass(time.Millisecond)
				return err
			}))
			pass(0)
			require.Len(t, broker.messages, i+1)
		}
	})
}

func TestBatchWakesTheForwarder(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		const events = 12
		s, broker, router := setup(t), newBroker(), message.NewDefaultRouter(nil)
		s.traced(t, &tracer{}, order).forward(t, broker)
		// The pool of setup has a hook, which prevents batches.
		store, err := postgres.New(t.Context(), pgtest.Pool(t, 4), postgres.WithSchema(s.schema))
		require.NoError(t, err)
		idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		idem.Install(router)
		orders, sizes := make(subscription, events), make(chan int, 2*events)
		idempotency.AddBatchHandler(router, "ship", "orders", orders, func(msgs []*message.Message) (err error) {
			sizes <- len(msgs)
			for _, msg := range msgs {
				err = errors.Join(err, s.Publish("labels", label(msg.Context(), "")))
			}
			// The other events gather meanwhile.
			<-time.After(time.Millisecond)
			return err
		})
		run(t, router)
		defer close(orders)

		for round := range 2 {
			pass(outbox.PollInterval + 50*time.Millisecond)
			for range events {
				orders <- message.NewMessage(watermill.NewUUID(), nil)
				pass(0)
			}
			pass(50 * time.Millisecond)
			require.Len(t, broker.messages, (round+1)*events)
		}
		require.LessOrEqual(t, len(sizes), 5, "the events have not formed batches")
	})
}

// subscription delivers its messages without waiting for their acks.
type subscription chan *message.Message

func (s subscription) Subscribe(context.Context, string) (<-chan *message.Message, error) {
	return s, nil
}
func (subscription) Close() error { return nil }

// run runs a router, and waits for its end when the test ends.
func run(t *testing.T, router *message.Router) {
	t.Helper()
	require.NoError(t, startError(t, router))
}

// With several forwarders in one process, only one can get the lease.
func TestCommitWakesOnlyItsOwnForwarder(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, own, others := setup(t), newBroker(), &tracer{}
		publisher := s.newPublisher(t, own)
		for _, p := range []*outbox.Publisher{s.traced(t, others).newPublisher(t, own), publisher, s.traced(t, others).newPublisher(t, own)} {
			start(t, p)
			pass(0)
		}
		before := others.statements.Load()

		require.NoError(t, s.handle(t, func(ctx context.Context) error { return publisher.Publish("labels", label(ctx, "")) }))

		pass(0)
		require.Len(t, own.messages, 1)
		require.Equal(t, before, others.statements.Load())
	})
}

func TestWakeKeepsThePauseAfterAFailure(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker := setup(t), newBroker()
		var calls atomic.Int32
		broker.refuse = func(*message.Message) error {
			calls.Add(1)
			return errors.New("not connected")
		}
		s.traced(t, &tracer{}, order).forward(t, broker)
		pass(0)
		s.publish(t, "a")
		pass(time.Millisecond)
		require.EqualValues(t, 1, calls.Load())

		s.publish(t, "b")

		pass(outbox.PollInterval / 2)
		require.EqualValues(t, 1, calls.Load())
	})
}

func TestWakeKeepsOtherPauses(t *testing.T) {
	t.Parallel()
	for name, begin := range map[string]func(t *testing.T, s *service, broker *broker){
		"of a slow instance": func(t *testing.T, s *service, broker *broker) {
			t.Helper()
			broker.refuse = func(*message.Message) error { <-time.After(time.Second); return nil }
			s.publish(t, "")
			pass(time.Second)
		},
		"after an error of the database": func(t *testing.T, s *service, _ *broker) {
			t.Helper()
			s.exec(t, "alter table {table} rename to away")
			pass(outbox.PollInterval)
			s.exec(t, "alter table "+s.schema+".away rename to idempotency_outbox")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s, broker, trace := setup(t), newBroker(), &tracer{}
				s.traced(t, trace, outbox.WithKey(nil)).forward(t, broker)
				pass(0)
				begin(t, s, broker)
				before := trace.statements.Load()

				s.publish(t, "")

				pass(outbox.PollInterval / 2)
				require.Equal(t, before, trace.statements.Load())
			})
		})
	}
}

// The refused message stays, so the instance keeps the lease, and its table is never empty.
func TestWakePassesARefusedKey(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		var refusals atomic.Int32
		broker.refuse = func(msg *message.Message) error {
			if string(msg.Payload) == "refused" {
				refusals.Add(1)
				return errors.New("too large")
			}
			return nil
		}
		s.publish(t, "refused", "a")
		s.traced(t, &tracer{}, outbox.WithKey(func(_ string, msg *message.Message) string { return string(msg.Payload) })).forward(t, broker)
		pass(time.Millisecond)

		s.publish(t, "refused", "b")

		pass(0)
		require.Len(t, broker.messages, 2)
		require.EqualValues(t, 1, refusals.Load())
	})
}

// lingering is a subscriber whose messages keep their contexts when the router closes, as with kafkamessage.Parallel.
type lingering struct{ subscribed chan context.Context }

func (l lingering) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	l.subscribed <- ctx
	messages := make(chan *message.Message, 1)
	lasting, end := context.WithCancel(context.WithoutCancel(ctx))
	messages <- message.NewMessageWithContext(lasting, "1", nil)
	context.AfterFunc(ctx, func() {
		close(messages)
		time.AfterFunc(time.Second, end)
	})
	return messages, nil
}

func (lingering) Close() error { return nil }

// After router.Close, the forwarder runs on until Shutdown, and a handler may still commit.
func TestClosingRouterWakesNobody(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, router, orders := setup(t), message.NewDefaultRouter(nil), lingering{make(chan context.Context, 1)}
		idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		idem.Install(router)
		publisher, begun := s.openPublisher(t, gochannel.NewGoChannel(gochannel.Config{}, nil)), make(chan struct{})
		router.AddConsumerHandler("ship", "orders", orders, func(msg *message.Message) error {
			close(begun)
			<-(<-orders.subscribed).Done()
			return publisher.Publish("labels", label(msg.Context(), ""))
		})
		publisher.Start(t.Context(), router)
		run(t, router)
		await.Receive(t, begun)
		pass(0)

		require.NoError(t, router.Close())
		pass(0)
		require.NoError(t, publisher.Shutdown())

		require.Equal(t, 1, s.waiting(t))
	})
}

// Without Install, only the message's context shows that the router closes.
func TestEndedDeliveryWakesNobody(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		s.forward(t, newBroker())
		pass(0)
		idem, err := idempotency.New(s.store, idempotency.WithSubscriberID("shipping"), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		ctx, end := context.WithCancel(t.Context())

		_, err = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			end()
			return nil, s.Publish("labels", label(msg.Context(), ""))
		})(message.NewMessageWithContext(ctx, "1", nil))

		require.NoError(t, err)
		pass(0)
		require.Equal(t, 1, s.waiting(t))
	})
}

// A proxy sends each query outside of a transaction to a standby. The function hides that of the server.
func TestCommitWakesBehindAProxy(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker := setup(t), newBroker()
		s.traced(t, &tracer{}, order).forward(t, broker)
		s.exec(t, "create function pg_is_in_recovery() returns boolean language sql as 'select true'")
		defer s.exec(t, "drop function pg_is_in_recovery")
		pass(outbox.PollInterval + time.Millisecond)

		s.publish(t, "")

		pass(0)
		require.Len(t, broker.messages, 1)
	})
}

func TestIdlePollIsOneStatement(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, trace := setup(t), &tracer{}
		config := pgtest.Config(t, 1).ConnConfig
		config.Tracer = trace
		db := stdlib.OpenDB(*config)
		t.Cleanup(func() { require.NoError(t, db.Close()) })
		store, err := sqlstore.New(t.Context(), db, sqlstore.PostgreSQL(), sqlstore.WithSchema(s.schema))
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, store.DB().Close()) })

		for _, instance := range []*service{s.traced(t, trace, order), s.instance(t, store.DB(), order)} {
			s.publish(t, "")
			stop := instance.forward(t, newBroker())
			pass(outbox.PassInterval)
			before := trace.statements.Load()

			pass(10 * outbox.PollInterval)

			require.EqualValues(t, 10, trace.statements.Load()-before)
			stop()
		}
	})
}

// Tracers and metrics often group statements by their text.
func TestStatementTextsStayTheSame(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		var texts sync.Map
		var distinct atomic.Int64
		s := setup(t)
		s.traced(t, &tracer{before: func(_ context.Context, statement string) {
			if _, isKnown := texts.LoadOrStore(statement, true); !isKnown {
				distinct.Add(1)
			}
		}}, order).forward(t, newBroker())
		sendAndIdle := func() int64 {
			s.publish(t, "")
			pass(2 * outbox.PollInterval)
			return distinct.Load()
		}
		warm := sendAndIdle()

		require.Equal(t, warm, sendAndIdle())
	})
}

// The idle poll has none of the settings of a transaction, so one follows if it gets no answer, or one that may be wrong.
func TestIdlePollFallsBackOnATransaction(t *testing.T) {
	t.Parallel()
	for name, disturb := range map[string]string{
		"generic plans": "set plan_cache_mode = force_generic_plan",
		"another role":  "set role pg_monitor",
		// The function hides that of the server. The transaction would fail on a real standby, and the pool would replace its session.
		"a standby": "create function pg_is_in_recovery() returns boolean language sql as 'select true'; discard plans",
		"no answer": "select 'hang'",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inBothOrders(t, func(t *testing.T, order outbox.Option) {
				var hangs atomic.Bool
				s, broker := setup(t), newBroker()
				trace := &tracer{before: func(ctx context.Context, statement string) {
					if hangs.Swap(strings.Contains(statement, "'hang'")) {
						<-ctx.Done()
					}
				}}
				instance := s.traced(t, trace, order)
				stop := instance.forward(t, broker)
				pass(outbox.PollInterval)
				before := trace.transactions.Load()

				instance.exec(t, disturb)

				pass(outbox.LogAfter * 2 / 3)
				require.Greater(t, trace.transactions.Load(), before)
				s.publish(t, "")
				broker.receive(t, 1)
				stop()
				s.exec(t, "drop function if exists "+s.schema+".pg_is_in_recovery")
			})
		})
	}
}
