package outbox_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// storeQuietly commits messages that wake nobody.
func (s *service) storeQuietly(t *testing.T, payloads ...string) {
	t.Helper()
	tx := s.begin(t)
	for _, payload := range payloads {
		require.NoError(t, s.Publish("labels", label(outbox.InTx(t.Context(), tx), payload)))
	}
	require.NoError(t, tx.Commit())
}

// job is a process without a router, whose forwarder has just found nothing.
type job struct {
	*outbox.Publisher
	log logtest.Log
}

func (s *service) startJob(t *testing.T, to message.Publisher, opts ...outbox.Option) *job {
	t.Helper()
	j := &job{}
	j.Publisher = s.openPublisher(t, to, append(opts, outbox.WithLogger(j.log.Logger()))...)
	j.Start(t.Context(), nil)
	pass(0)
	return j
}

// end shuts the job down, and returns the simulated time that this took.
func (j *job) end(t *testing.T) time.Duration {
	t.Helper()
	began := time.Now()
	require.NoError(t, j.Shutdown())
	require.LessOrEqual(t, time.Since(began), 5*time.Second)
	return time.Since(began)
}

// These are publishers of a user.
type (
	decorator struct{ message.Publisher }
	opaque    struct{ next message.Publisher }
)

func (o opaque) Publish(topic string, msgs ...*message.Message) error {
	return o.next.Publish(topic, msgs...)
}
func (o opaque) Close() error { return o.next.Close() }

func transformed(to message.Publisher) message.Publisher {
	to, _ = message.MessageTransformPublisherDecorator(func(*message.Message) {})(to)
	return to
}

func TestShutdownForwardsOnlyToSafePublishers(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		channel := func() message.Publisher { return gochannel.NewGoChannel(gochannel.Config{}, nil) }
		table := func() message.Publisher {
			schema := watermillsql.DefaultPostgreSQLSchema{GenerateMessagesTableName: func(string) string { return s.schema + ".topic" }}
			to, err := watermillsql.NewPublisher(s.db, watermillsql.PublisherConfig{SchemaAdapter: schema, AutoInitializeSchema: true}, nil)
			require.NoError(t, err)
			return to
		}
		const service, unrun, job, endedJob = "service", "service whose router never ran", "job", "job whose context has ended"
		for _, test := range []struct {
			process     string
			to          message.Publisher
			isForwarded bool
		}{
			{service, table(), true},
			{service, transformed(transformed(table())), true},
			{service, decorator{table()}, false},
			{service, channel(), false},
			{service, transformed(channel()), false},
			{service, decorator{channel()}, false},
			{service, opaque{channel()}, false},
			{service, opaque{table()}, false},
			{job, opaque{table()}, true},
			{job, &decorator{table()}, true},
			{job, channel(), false},
			{job, opaque{channel()}, false},
			{job, &decorator{transformed(channel())}, false},
			{endedJob, table(), true},
			{endedJob, opaque{table()}, false},
			{unrun, table(), false},
		} {
			log := &logtest.Log{}
			publisher := s.openPublisher(t, test.to, outbox.WithLogger(log.Logger()))
			ctx, cancel := context.WithCancel(t.Context())
			switch test.process {
			case service:
				router, orders := message.NewDefaultRouter(nil), make(subscription)
				router.AddConsumerHandler("ship", "orders", orders, func(*message.Message) error { return nil })
				publisher.Start(ctx, router)
				close(orders)
				require.NoError(t, router.Run(ctx))
			case unrun:
				publisher.Start(ctx, message.NewDefaultRouter(nil))
			case job, endedJob:
				publisher.Start(ctx, nil)
			}
			if pass(0); test.process == endedJob {
				cancel()
			}
			s.storeQuietly(t, "1", "2")

			require.NoError(t, publisher.Shutdown())

			cancel()
			if test.isForwarded {
				require.Zero(t, s.waiting(t), "%+v", test)
				require.Empty(t, log.All())
			} else {
				require.Equal(t, 2, s.waiting(t), "%+v", test)
				require.Len(t, log.With("messages=2"), 1)
				if own, isOwn := test.to.(opaque); isOwn {
					// Opting in can't help with a GoChannel.
					_, isChannel := own.next.(*gochannel.GoChannel)
					require.Equal(t, !isChannel, len(log.With("Start(context.Background(), nil)")) == 1)
				}
				s.exec(t, "delete from {table}")
			}
		}
	})
}

func TestShutdownWithoutStartOnlyCloses(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, trace, log := setup(t), &tracer{}, &logtest.Log{}
		publisher := s.traced(t, trace, outbox.WithKey(nil)).openPublisher(t, newBroker(), outbox.WithLogger(log.Logger()))
		s.storeQuietly(t, "")
		before := trace.statements.Load()

		require.NoError(t, publisher.Shutdown())

		require.Equal(t, before, trace.statements.Load())
		require.Empty(t, log.All())
	})
}

// Only the default logger has a level for warnings.
func TestShutdownWarnsOnlyIfItHasFailed(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, log := setup(t), logtest.Default()
		failing, busy := newBroker(), newBroker()
		failing.refuse = func(*message.Message) error { return errors.New("not connected") }
		busy.refuse = func(*message.Message) error { s.storeQuietly(t, ""); return nil }
		earlier := len(log.With(s.schema, "with unsent messages"))

		for _, to := range []message.Publisher{failing, gochannel.NewGoChannel(gochannel.Config{}, nil), busy} {
			s.exec(t, "delete from {table}")
			publisher := s.openPublisher(t, to)
			publisher.Start(t.Context(), nil)
			pass(0)
			s.storeQuietly(t, "")
			require.NoError(t, publisher.Shutdown())
		}

		lines := log.With(s.schema, "with unsent messages")[earlier:]
		require.Len(t, lines, 3)
		for i, level := range []string{"WARN", "INFO", "INFO"} {
			require.Contains(t, lines[i], level)
		}
	})
}

// The COMMIT of a lease has reached the server when Shutdown begins.
func TestShutdownDoesNotWaitBehindItsOwnLease(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker, trace, committed := setup(t), newBroker(), &tracer{}, make(chan struct{})
		var isArmed atomic.Bool
		trace.before = func(ctx context.Context, statement string) {
			if statement == "commit" && isArmed.Swap(false) {
				require.NoError(t, trace.conn.Load().PgConn().Exec(ctx, "commit").Close())
				close(committed)
				<-time.After(time.Millisecond)
			}
		}
		job := s.traced(t, trace, order).startJob(t, broker, order)
		isArmed.Store(true)
		s.storeQuietly(t, "")
		await.Receive(t, committed)

		job.end(t)

		require.Len(t, broker.messages, 1)
	})
}

func TestShutdownTakesNoTimeUnlessItMust(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker := setup(t), newBroker()
		require.Zero(t, s.startJob(t, broker, order).end(t))
		job := s.startJob(t, broker, order)
		s.storeQuietly(t, "a", "b", "a")

		require.Zero(t, job.end(t))

		require.Len(t, broker.messages, 3)
		require.Empty(t, job.log.All())
	})
}

// Another instance stores a message whenever one leaves.
func TestShutdownWaitsForNoLaterMessage(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(*message.Message) error {
			<-time.After(50 * time.Millisecond)
			s.storeQuietly(t, "a")
			return nil
		}
		job := s.startJob(t, broker, order)
		s.storeQuietly(t, "a", "a")

		require.Less(t, job.end(t), time.Second)

		require.GreaterOrEqual(t, len(broker.messages), 2)
		require.Len(t, job.log.With("messages=2"), 1)
	})
}

// The last poll sees only the later message, and is then rolled back.
func TestShutdownWarnsIfItsLastDeleteFails(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker, log := setup(t), newBroker(), logtest.Default()
		broker.refuse = func(*message.Message) error {
			s.storeQuietly(t, "later")
			return nil
		}
		publisher := s.openPublisher(t, broker, order)
		publisher.Start(t.Context(), nil)
		pass(0)
		s.storeQuietly(t, "first")
		defer s.failCommitsOfDeletes(t)()
		earlier := len(log.With(s.schema, "WARN", "with unsent messages"))

		require.NoError(t, publisher.Shutdown())

		require.Len(t, log.With(s.schema, "WARN", "with unsent messages"), earlier+1)
	})
}

// A scan finds a backlog while the last message of the drain is in flight, so the next polls all
// have a run to start.
func TestShutdownWaitsForNoLaterBacklog(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(*message.Message) error {
			if len(broker.messages) == 0 {
				s.storeQuietly(t, make([]string, 105)...)
				<-time.After(outbox.PollInterval * 3 / 2)
			}
			<-time.After(outbox.PassInterval)
			return nil
		}
		job := s.startJob(t, broker, byPayload)
		s.storeQuietly(t, "")

		job.end(t)

		require.NotEmpty(t, broker.messages)
		require.Positive(t, s.waiting(t), "the drain went on until the table was empty")
	})
}

func TestShutdownBesideABadBroker(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		// answer handles the calls after the first one.
		answer func(ctx context.Context, call int32) error
		left   string
	}{
		"fails once": {left: "", answer: func(_ context.Context, call int32) error {
			if call == 2 {
				return errors.New("not connected")
			}
			return nil
		}},
		"is down": {left: "messages=7", answer: func(context.Context, int32) error { return errors.New("closed") }},
		"is slow": {left: "messages=3", answer: func(context.Context, int32) error { <-time.After(900 * time.Millisecond); return nil }},
		"hangs":   {left: "messages=7", answer: func(ctx context.Context, _ int32) error { <-ctx.Done(); return nil }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inBothOrders(t, func(t *testing.T, order outbox.Option) {
				s, broker := setup(t), newBroker()
				var calls atomic.Int32
				broker.refuse = func(*message.Message) error {
					if call := calls.Add(1); call > 1 {
						return test.answer(t.Context(), call)
					}
					return nil
				}
				job := s.startJob(t, broker, order)
				s.storeQuietly(t, make([]string, 8)...)

				job.end(t)

				require.Equal(t, 8, len(broker.messages)+s.waiting(t), "a message is lost, or will be repeated")
				require.Equal(t, job.log.All(), job.log.With("with unsent messages", test.left))
				require.Len(t, job.log.All(), min(len(test.left), 1))
			})
		})
	}
}

// The message that is on its way shares the five seconds with all that follows.
func TestShutdownAfterAMessageThatHangs(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(*message.Message) error {
			if len(broker.messages) == 1 {
				<-t.Context().Done()
			}
			return nil
		}
		s.storeQuietly(t, "", "", "")
		job := s.startJob(t, broker, order)

		job.end(t)

		require.Len(t, job.log.With("messages=2"), 1)
	})
}

func TestShutdownWaitsForTheHolderOfTheLease(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, ours, theirs := setup(t), newBroker(), newBroker()
		theirs.refuse = func(*message.Message) error { <-time.After(450 * time.Millisecond); return nil }
		job := s.startJob(t, ours, order, sameService)
		s.storeQuietly(t, "", "")
		s.traced(t, &tracer{}, order, sameService).forward(t, theirs)
		pass(0)

		job.end(t)

		require.Len(t, theirs.messages, 2)
		require.Empty(t, ours.messages)
		require.Empty(t, job.log.With("with unsent messages"))
	})
}

func TestShutdownBesideABadDatabase(t *testing.T) {
	t.Parallel()
	setupJob := func(t *testing.T, trace *tracer) (*service, *job) {
		t.Helper()
		s := setup(t)
		instance := s.traced(t, trace, outbox.WithKey(nil))
		job := instance.startJob(t, newBroker())
		s.storeQuietly(t, "")
		return instance, job
	}

	t.Run("broken session", func(t *testing.T) {
		t.Parallel()
		pgtest.Simulate(t, func(t *testing.T) {
			s, job := setupJob(t, &tracer{})
			s.exec(t, "set role pg_monitor")

			job.end(t)

			require.Zero(t, s.waiting(t))
		})
	})

	t.Run("closed pool", func(t *testing.T) {
		t.Parallel()
		pgtest.Simulate(t, func(t *testing.T) {
			s, job := setupJob(t, &tracer{})
			require.NoError(t, s.db.Close())

			require.Less(t, job.end(t), time.Second)

			require.Len(t, job.log.With("can't count", "database is closed"), 1)
		})
	})

	t.Run("statement that ignores its context", func(t *testing.T) {
		t.Parallel()
		pgtest.Simulate(t, func(t *testing.T) {
			hung := make(chan struct{}, 1)
			_, job := setupJob(t, &tracer{before: func(_ context.Context, statement string) {
				if strings.HasPrefix(statement, "delete") {
					hung <- struct{}{}
					<-t.Context().Done()
				}
			}})

			job.end(t)

			await.Receive(t, hung)
			require.Len(t, job.log.With("can't count"), 1)
		})
	})
}
