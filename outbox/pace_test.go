package outbox_test

import (
	"context"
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

		require.LessOrEqual(t, deletes.Load(), int64(messages/50))
		require.Less(t, mostWaiting, 100, "the forwarder pauses for too long")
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

// A backlog's last batch is small, which mustn't be mistaken for light traffic.
func TestNextPollComesEarlyAfterABacklog(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s := setup(t)
		trace := &tracer{}
		s.publish(t, numberedPayloads(105)...)
		s.traced(t, trace, order).forward(t, newBroker())
		pass(0)
		before := trace.statements.Load()

		pass(outbox.PollInterval / 2)

		require.Greater(t, trace.statements.Load(), before)
	})
}

func TestPauseDependsOnlyOnTheLastPass(t *testing.T) {
	t.Parallel()
	inBothOrders(t, func(t *testing.T, order outbox.Option) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(*message.Message) error {
			<-time.After(time.Millisecond)
			return nil
		}
		s.storeQuietly(t, make([]string, 20)...)
		s.traced(t, &tracer{}, order).forward(t, broker)
		pass(0)

		// The next messages arrive just as each pass begins. The pause includes the time for sending.
		for _, step := range []struct {
			found, next int
			pause       time.Duration
		}{{20, 19, 60 * time.Millisecond}, {19, 20, outbox.PollInterval}, {20, 1, 60 * time.Millisecond}, {1, 0, 2 * time.Millisecond}} {
			s.storeQuietly(t, make([]string, step.next)...)

			pass(step.pause)

			require.Len(t, broker.messages, step.found, step)
			broker.receive(t, step.found)
		}
	})
}

func TestPauseCountsFromTheStartOfAScan(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		slowScan := outbox.WithKey(func(_ string, msg *message.Message) string {
			if string(msg.Payload) == "slow" {
				<-time.After(outbox.PollInterval / 2)
			}
			return ""
		})
		s.storeQuietly(t, "slow")
		s.traced(t, &tracer{}, slowScan).forward(t, broker)
		pass(0)
		s.storeQuietly(t, "next")

		pass(outbox.PollInterval - time.Millisecond)
		require.Len(t, broker.messages, 1)

		pass(time.Millisecond)
		require.Len(t, broker.messages, 2)
	})
}

func TestSlowKeyAddsNoPausesForOthers(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(msg *message.Message) error {
			if len(msg.Payload) > 0 {
				<-time.After(10 * time.Millisecond)
			}
			return nil
		}
		s.publish(t, append(make([]string, 205), "slow")...)

		s.traced(t, &tracer{}, byPayload).forward(t, broker)

		pass(0)
		require.Len(t, broker.messages, 205)
		pass(10 * time.Millisecond)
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

		pass(3 * outbox.PollInterval)

		require.LessOrEqual(t, trace.transactions.Load(), int64(3))
	})
}

var byPayload = outbox.WithKey(func(_ string, msg *message.Message) string { return string(msg.Payload) })
