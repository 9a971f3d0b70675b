package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// These tests share a simulated clock with the database, so their times don't depend on the machine.

// storeBurst stores messages without a payload that are all due in two seconds.
func (s *service) storeBurst(t *testing.T, count int) {
	t.Helper()
	require.NoError(t, outbox.Migrate(t.Context(), s.db, outbox.WithSchema(s.schema), outbox.WithDelays()))
	s.exec(t, fmt.Sprintf(`insert into {table}_delayed (due_at, envelope)
		select statement_timestamp() + interval '2 seconds', '{"destination_topic": "burst"}'
		from generate_series(1, %d)`, count))
}

func TestDelayedMessageIsNeitherEarlyNorLate(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s := setup(t)
		broker := newBroker()
		publisher := s.startJob(t, broker, order, outbox.WithDelays())

		for i, fraction := range []time.Duration{0, 300 * time.Millisecond, 999 * time.Millisecond} {
			dueAt := time.Now().Truncate(time.Second).Add(3*time.Second + fraction)
			require.NoError(t, s.handle(t, func(ctx context.Context) error {
				return publisher.Publish("labels", label(delay.WithContext(ctx, delay.Until(dueAt)), ""))
			}))

			pass(time.Until(dueAt) - time.Microsecond)
			require.Len(t, broker.messages, i)
			pass(2 * time.Second)
			require.Len(t, broker.messages, i+1)
		}
	})
}

func TestDelayIsExactWhateverTheDatabaseClockSays(t *testing.T) {
	t.Parallel()
	for _, skew := range []string{"0.49 seconds", "-0.49 seconds", "1 hour", "-1 hour"} {
		pgtest.Simulate(t, func(t *testing.T) {
			s := setup(t)
			broker := newBroker()
			s.exec(t, `create or replace function statement_timestamp() returns timestamptz stable language sql
				as $$ select current_setting('test.now')::timestamptz + interval '`+skew+`' $$`)
			publisher := s.startJob(t, broker, outbox.WithDelays())
			dueAt := time.Now().Truncate(time.Second).Add(2999 * time.Millisecond)

			ctx := delay.WithContext(t.Context(), delay.Until(dueAt))
			require.NoError(t, publisher.Publish("labels", label(ctx, "")))

			pass(time.Until(dueAt) - time.Microsecond)
			require.Empty(t, broker.messages, skew)
			pass(2 * time.Second)
			require.Len(t, broker.messages, 1, skew)
		})
	}
}

// The database's simulated clock stands still during a transaction, so the difference between the
// clocks changes from one message to the next, as it does when latency varies.
func TestMessagesThatAreDueTogetherKeepTheirOrder(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		broker := newBroker()
		publisher := s.startJob(t, broker, outbox.WithDelays())
		together := delay.For(2 * time.Second)

		var uuids []string
		require.NoError(t, s.handle(t, func(ctx context.Context) error {
			for range 5 {
				msg := label(delay.WithContext(ctx, together), "")
				uuids = append(uuids, msg.UUID)
				require.NoError(t, publisher.Publish("labels", msg))
				<-time.After(50 * time.Millisecond)
			}
			return nil
		}))

		require.Equal(t, uuids, broker.uuids(t, len(uuids)))
	})
}

// All messages have the same ordering key, so an immediate one would wait for the whole outbox.
func TestBurstLeavesRoomForImmediateMessages(t *testing.T) {
	t.Parallel()
	const sendTime = 20 * time.Millisecond
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s := setup(t)
		broker := newBroker()
		broker.refuse = func(*message.Message) error {
			<-time.After(sendTime)
			return nil
		}
		s.storeBurst(t, 1000)
		for range 6 {
			s.traced(t, &tracer{}, order, outbox.WithDelays()).forward(t, broker)
		}

		for range 70 {
			pass(100 * time.Millisecond)
			require.Less(t, s.waiting(t), int(time.Second/sendTime))
		}
		require.Greater(t, len(broker.messages), 125, "the broker was idle for more than half of the burst")
	})
}

func TestBurstIsPacedAgainAfterABrokerOutage(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s := setup(t)
		broker := newBroker()
		recoversAt := time.Now().Add(5 * time.Second)
		broker.refuse = func(*message.Message) error {
			<-time.After(30 * time.Millisecond)
			if time.Now().Before(recoversAt) {
				return errors.New("the broker is down")
			}
			return nil
		}
		s.storeBurst(t, 3000)
		s.traced(t, &tracer{}, order, outbox.WithDelays()).forward(t, broker)

		pass(22 * time.Second)

		for range 10 {
			pass(200 * time.Millisecond)
			require.Less(t, s.waiting(t), 33, "it takes the broker a second to send this many")
		}
	})
}

// Mistaking the wait for a stall would start the burst over, so its batches would never grow.
func TestBurstWaitsItsTurnBehindABacklog(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		broker := newBroker()
		broker.refuse = func(*message.Message) error {
			<-time.After(100 * time.Millisecond)
			return nil
		}
		s.publish(t, numberedPayloads(200)...)
		s.storeBurst(t, 100)

		s.traced(t, &tracer{}, outbox.WithDelays()).forward(t, broker)

		pass(18 * time.Second)
		require.Equal(t, 90, s.delayed(t))
	})
}

func TestBurstSpeedsUpOnASlowDatabase(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		broker := newBroker()
		var moves atomic.Int64
		trace := &tracer{before: func(_ context.Context, statement string) {
			if strings.HasPrefix(statement, "with due") {
				moves.Add(1)
			}
			<-time.After(30 * time.Millisecond)
		}}
		s.storeBurst(t, 500)

		s.traced(t, trace, outbox.WithDelays()).forward(t, broker)

		broker.receive(t, 500)
		require.Less(t, moves.Load(), int64(25))
	})
}

func TestBurstMovesWhileAnInstanceWithoutDelaysForwards(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s := setup(t)
		working := newBroker()
		broken := newBroker()
		broken.refuse = func(*message.Message) error { return errors.New("no connection") }
		s.storeBurst(t, 100)

		s.traced(t, &tracer{}, order).forward(t, working)
		pass(4 * time.Second)
		require.Empty(t, working.messages)

		s.traced(t, &tracer{}, order, outbox.WithDelays()).forward(t, broken)
		working.receive(t, 100)
	})
}

// refusingBursts returns a broker that refuses the messages of storeBurst.
func refusingBursts() *broker {
	b := newBroker()
	b.refuse = func(msg *message.Message) error {
		if len(msg.Payload) == 0 {
			return errors.New("unknown topic")
		}
		return nil
	}
	return b
}

func TestRefusedBurstDoesNotFloodTheOutbox(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		s.storeBurst(t, 1000)
		publisher := s.startJob(t, refusingBursts(), outbox.WithDelays())

		pass(30 * time.Second)

		require.Less(t, s.waiting(t), 50)
		require.Equal(t, 1000, s.waiting(t)+s.delayed(t))
		require.NotEmpty(t, publisher.log.With("idempotency set-aside"))
	})
}

func TestRefusedBurstDoesNotBlockOtherOrderingKeys(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		broker := refusingBursts()
		byTopic := outbox.WithKey(func(topic string, _ *message.Message) string { return topic })
		s.storeBurst(t, 200)
		publisher := s.startJob(t, broker, byTopic, outbox.WithDelays())

		require.NoError(t, publisher.Publish("labels", reminder(t.Context(), 3*time.Second)))

		pass(6 * time.Second)
		require.Len(t, broker.messages, 1)
	})
}

func TestFailedMoveLosesNothingAndIsLogged(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		broker := newBroker()
		s.storeBurst(t, 3)
		publisher := s.startJob(t, broker, outbox.WithDelays())

		s.exec(t, "alter table {table} add constraint broken check (false)")
		pass(2 * outbox.LogAfter)
		require.Len(t, publisher.log.With("delayed messages", "broken"), 1)
		require.Equal(t, 3, s.delayed(t))

		s.exec(t, "alter table {table} drop constraint broken")
		pass(3 * time.Second)
		require.Len(t, broker.messages, 3)
	})
}

func TestWaitingMessagesCostAboutOneStatementPerSecond(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		publisher := s.openPublisher(t, newBroker(), outbox.WithDelays())
		require.NoError(t, publisher.Publish("labels", reminder(t.Context(), time.Hour)))
		var with, without tracer
		s.traced(t, &with, outbox.WithDelays(), sameService).forward(t, newBroker())
		s.traced(t, &without, sameService).forward(t, newBroker())
		pass(0)
		with.statements.Store(0)
		without.statements.Store(0)

		pass(20 * time.Second)

		require.InDelta(t, 25, with.statements.Load()-without.statements.Load(), 5)
	})
}

func TestShutdownForwardsOnlyDueMessages(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s := setup(t)
		broker := newBroker()
		publisher := s.startJob(t, broker, order, outbox.WithDelays())
		s.storeBurst(t, 20)
		s.exec(t, "update {table}_delayed set due_at = '2000-01-01'")
		require.NoError(t, publisher.Publish("labels", reminder(t.Context(), time.Second)))

		require.Zero(t, publisher.end(t))

		require.Len(t, broker.messages, 20)
		require.Equal(t, 1, s.delayed(t))
		require.Empty(t, publisher.log.All())
	})
}

func TestShutdownLeavesDueMessagesThatCannotGoOut(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		lossy := s.startJob(t, gochannel.NewGoChannel(gochannel.Config{}, nil), outbox.WithDelays())
		s.storeBurst(t, 2)
		s.exec(t, `alter table {table} add check (payload <> 'bad');
			update {table}_delayed set due_at = '2000-01-02';
			update {table}_delayed set envelope = 'bad' where id = (select min(id) from {table}_delayed)`)

		lossy.end(t)
		require.Equal(t, 2, s.delayed(t))

		safe := s.startJob(t, broker, outbox.WithDelays())
		safe.end(t)
		require.Len(t, broker.messages, 1)
		require.Len(t, safe.log.With("ERROR", "rejected 1 of"), 1)
	})
}
