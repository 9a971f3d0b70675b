package outbox_test

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// numberedPayloads returns n different payloads, which inBothOrders uses as ordering keys.
func numberedPayloads(n int) []string {
	payloads := make([]string, n)
	for i := range payloads {
		payloads[i] = strconv.Itoa(i)
	}
	return payloads
}

// Statements and sends take simulated time here, so new messages arrive during every batch.
func TestHeavyTrafficLeavesInLargeBatches(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		const messages = 1000
		const messagesPerCommit = 4

		var deletes atomic.Int64
		trace := &tracer{before: func(_ context.Context, statement string) {
			if strings.HasPrefix(statement, "delete") {
				deletes.Add(1)
			}
			<-time.After(time.Millisecond)
		}}
		broker := newBroker()
		broker.refuse = func(msg *message.Message) error {
			number, err := strconv.Atoi(string(msg.Payload))
			<-time.After(time.Duration(number%100) * time.Microsecond)
			return err
		}
		s := setup(t)
		s.traced(t, trace, order).forward(t, broker)

		payloads := numberedPayloads(messages)
		mostWaiting := 0
		for sent := 0; sent < messages; sent += messagesPerCommit {
			s.publish(t, payloads[sent:sent+messagesPerCommit]...)
			pass(messagesPerCommit * time.Millisecond)
			if sent > messages/2 {
				mostWaiting = max(mostWaiting, sent-len(broker.messages))
			}
		}
		broker.receive(t, messages)

		require.LessOrEqual(t, deletes.Load(), int64(messages/20))
		require.Less(t, mostWaiting, 50, "the forwarder pauses for too long")
	})
}

func TestBacklogLeavesWithoutPauses(t *testing.T) {
	t.Parallel()
	large := strings.Repeat("x", 4<<20)
	for name, payloads := range map[string][]string{
		"many messages":  numberedPayloads(205),
		"large messages": {large, large},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inBothOrders(t, func(t *testing.T, order outbox.Option) {
				s := setup(t)
				broker := newBroker()
				s.publish(t, payloads...)

				s.traced(t, &tracer{}, order).forward(t, broker)

				pass(0)
				require.Len(t, broker.messages, len(payloads))
			})
		})
	}
}

func TestCommitsAreForwardedAtOnceUntilTrafficIsHeavy(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		const burst = 5
		s, broker := setup(t), newBroker()
		s.traced(t, &tracer{}, order).forward(t, broker)
		commit := func() (forwarded int) {
			s.publish(t, "")
			pass(0)
			return len(broker.receive(t, len(broker.messages)))
		}

		for range 2 * burst {
			pass(2 * outbox.PassInterval)
			require.Equal(t, 1, commit())
			require.Zero(t, s.waiting(t), "the lease must be free for the next instance")
		}

		pass(time.Second)
		for range burst {
			require.Equal(t, 1, commit())
		}

		for range 3 {
			require.Zero(t, commit())
			pass(outbox.PassInterval - time.Millisecond)
			require.Zero(t, commit())

			pass(time.Millisecond)
			require.Len(t, broker.messages, 2)
			broker.receive(t, 2)
		}
	})
}

// keepBusy stores a message just after each pass, until the forwarder has used up its burst. No
// commit wakes the forwarder, as with InTx or a producer in another process. The forwarder is then
// waiting for its next pass.
func (s *service) keepBusy(t *testing.T, broker *broker) {
	t.Helper()
	pass(0)
	s.publish(t, "")
	broker.receive(t, 1)
	pass(0)

	for range 10 {
		s.storeQuietly(t, "")
		pass(outbox.PassInterval)
		require.Len(t, broker.messages, 1)
		broker.receive(t, 1)
	}
}

// The forwarder has used up its burst, so only a full batch lets it go on without a pause.
func TestLargeMessageFillsABatch(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		s.forward(t, broker)
		s.keepBusy(t, broker)

		for range 2 {
			s.storeQuietly(t, strings.Repeat("x", 4<<20))
		}
		pass(outbox.PassInterval)

		require.Len(t, broker.messages, 2)
	})
}

func TestSteadyTrafficTakesTwoTransactionsPerPass(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker, trace := setup(t), newBroker(), &tracer{}
		s.traced(t, trace, order).forward(t, broker)
		s.keepBusy(t, broker)
		trace.transactions.Store(0)

		for range 10 {
			s.publish(t, "a", "b")
			pass(outbox.PassInterval)
		}

		require.Len(t, broker.messages, 20)
		require.EqualValues(t, 20, trace.transactions.Load())
	})
}

func TestPassThatIsDueDeletesThePreviousBatch(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker, trace := setup(t), newBroker(), &tracer{}
		s.traced(t, trace, order).forward(t, broker)
		pass(time.Second)
		trace.transactions.Store(0)
		broker.refuse = func(msg *message.Message) error {
			if string(msg.Payload) == "first" {
				s.storeQuietly(t, "second")
			}
			return nil
		}

		s.publish(t, "first")
		pass(0)

		require.Len(t, broker.messages, 2)
		require.EqualValues(t, 3, trace.transactions.Load())
	})
}

// Nothing has announced a message, so the pass after the last one has no need for a transaction.
func TestTrafficEndsWithAPeek(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker, trace := setup(t), newBroker(), &tracer{}
		s.traced(t, trace, order).forward(t, broker)
		s.keepBusy(t, broker)
		trace.statements.Store(0)

		pass(outbox.PassInterval)

		require.EqualValues(t, 1, trace.statements.Load())
	})
}

func TestStatementsOfASteadyPass(t *testing.T) {
	t.Parallel()
	for want, order := range map[int64]outbox.Option{8: outbox.WithKey(nil), 11: byPayload} {
		pgtest.Simulate(t, func(t *testing.T) {
			s, broker, trace := setup(t), newBroker(), &tracer{}
			s.traced(t, trace, order).forward(t, broker)
			s.keepBusy(t, broker)
			trace.statements.Store(0)

			s.publish(t, "a", "b")
			pass(outbox.PassInterval)

			require.Len(t, broker.messages, 2)
			require.Equal(t, want, trace.statements.Load())
		})
	}
}

// The batch is full, so the forwarder would go straight on to its next pass.
func TestStoppingBetweenPassesDeletesTheLastBatch(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker := setup(t), newBroker()
		s.storeQuietly(t, strings.Repeat("x", 4<<20))
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		broker.refuse = func(*message.Message) error {
			stop()
			return nil
		}

		forwardUntil(ctx, t, s.newPublisher(t, broker, order))

		require.Zero(t, s.waiting(t))
	})
}

func TestFailedPassStillDeletesThePreviousBatch(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(*message.Message) error {
			s.insertLeased(t, "not a time")
			return nil
		}
		s.storeQuietly(t, "")

		s.forward(t, broker)
		pass(0)

		require.Len(t, broker.messages, 1)
		require.Equal(t, 1, s.waiting(t))
	})
}

// The holder may release the lease without having seen the new message.
func TestCommitThatMeetsALeaseGetsASecondPass(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker := setup(t), newBroker()
		s.insertLeased(t, "1e12")
		s.traced(t, &tracer{}, order).forward(t, broker)
		pass(0)
		s.publish(t, "")
		pass(0)
		require.Empty(t, broker.messages)

		s.exec(t, "delete from {table} where uuid = ''")
		pass(2 * outbox.PassInterval)

		require.Len(t, broker.messages, 1)
	})
}

func TestInstanceBacksOffWhileAnotherKeepsTheLease(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker, trace := setup(t), newBroker(), &tracer{}
		s.insertLeased(t, "1e12")
		s.traced(t, trace, order).forward(t, broker)
		transactionsFor := func(commits int, gap time.Duration) int64 {
			trace.transactions.Store(0)
			for range commits {
				s.publish(t, "")
				pass(gap)
			}
			return trace.transactions.Load()
		}
		transactionsFor(90, outbox.PollInterval)

		require.Less(t, transactionsFor(32, outbox.PassInterval), int64(8))

		s.exec(t, "delete from {table}")
		pass(outbox.PollInterval)

		// The backoff ends once this instance forwards.
		s.keepBusy(t, broker)
	})
}

// insertLeased stores a message with an empty UUID, which another instance has leased.
func (s *service) insertLeased(t *testing.T, until string) {
	t.Helper()
	s.exec(t, `insert into {table} (uuid, payload, metadata, transaction_id)
		values ('', '', '{"leased_until": "`+until+`"}', pg_current_xact_id())`)
}

func TestMessageDiscardedDuringASlowKeyFunctionIsNotSent(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		s.storeQuietly(t, "")
		s.traced(t, &tracer{}, outbox.WithKey(func(string, *message.Message) string {
			<-time.After(2 * time.Second)
			return ""
		})).forward(t, broker)
		pass(0)

		s.exec(t, "delete from {table}")
		pass(3 * time.Second)

		require.Empty(t, broker.messages)
	})
}

// One poll both retries the ordering key and notices that its first message is gone.
func TestDiscardDoesNotInterruptTheNextMessageOfItsKey(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(msg *message.Message) error {
			if string(msg.Payload) == "a refused" {
				return errors.New("too large")
			}
			<-time.After(10 * time.Millisecond)
			return nil
		}
		byFirstLetter := outbox.WithKey(func(_ string, msg *message.Message) string {
			// This lets the retry reach the broker before the scan ends.
			<-time.After(time.Millisecond)
			return string(msg.Payload[:1])
		})
		s.storeQuietly(t, "a refused", "a", "b")
		s.traced(t, &tracer{}, byFirstLetter).forward(t, broker)
		pass(time.Second)

		s.exec(t, `delete from {table} where "offset" = (select min("offset") from {table})`)
		s.storeQuietly(t, "c")
		pass(time.Second)

		require.Len(t, broker.messages, 3)
	})
}

func TestBlockedBacklogMakesPassesLessFrequent(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker, trace := setup(t), newBroker(), &tracer{}
		broker.refuse = func(msg *message.Message) error {
			if len(msg.Payload) == 0 {
				return errors.New("no such queue")
			}
			return nil
		}
		s.publish(t, append(make([]string, 4000), "first")...)
		s.traced(t, trace, byPayload).forward(t, broker)
		pass(2 * outbox.PassInterval)
		trace.transactions.Store(0)

		for range 16 {
			s.publish(t, "next")
			pass(outbox.PassInterval)
		}

		// A scan that finds new messages lists the backlog twice, so one starts every eight intervals.
		require.EqualValues(t, 4, trace.transactions.Load())
		pass(8 * outbox.PassInterval)
		require.Len(t, broker.messages, 17)
	})
}

// Behind a page of waiting messages, a pass skips each new message at first. That mustn't look as if
// another instance had forwarded it.
func TestBacklogOfAHangingKeyDoesNotSlowPassesDown(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(msg *message.Message) error {
			if len(msg.Payload) == 0 {
				<-msg.Context().Done()
			}
			return msg.Context().Err()
		}
		s.publish(t, make([]string, 1000)...)
		s.traced(t, &tracer{}, byPayload).forward(t, broker)

		for sent := range 60 {
			s.publish(t, "next")
			pass(2 * outbox.PassInterval)
			require.Len(t, broker.messages, sent+1)
		}
	})
}

func TestSlowKeyAddsNoPausesForOthers(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(msg *message.Message) error {
			if len(msg.Payload) > 0 {
				<-time.After(3 * outbox.PassInterval)
			}
			return nil
		}
		s.publish(t, append(make([]string, 205), "slow")...)

		s.traced(t, &tracer{}, byPayload).forward(t, broker)

		pass(0)
		require.Len(t, broker.messages, 205)
		pass(3 * outbox.PassInterval)
		require.Zero(t, s.waiting(t), "the last run's end starts a poll")
	})
}

// With this many keys waiting, the forwarder puts off its next scan, which therefore stays overdue.
func TestSaturatedForwarderWaitsBetweenPolls(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(*message.Message) error {
			<-time.After(time.Second)
			return nil
		}
		s.publish(t, numberedPayloads(400)...)
		trace := &tracer{before: func(context.Context, string) { <-time.After(time.Millisecond) }}
		s.traced(t, trace, byPayload).forward(t, broker)
		pass(outbox.PollInterval)
		trace.transactions.Store(0)

		for range 3 * outbox.PollInterval / outbox.PassInterval {
			s.publish(t, "")
			pass(outbox.PassInterval)
		}

		require.LessOrEqual(t, trace.transactions.Load(), int64(3))
	})
}

var byPayload = outbox.WithKey(func(_ string, msg *message.Message) string { return string(msg.Payload) })
