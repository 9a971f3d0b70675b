package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sarama"
	"github.com/watermill-idempotency/idempotency/outbox"
)

var byFirstWord = outbox.WithKey(func(_ string, msg *message.Message) string {
	key, _, _ := strings.Cut(string(msg.Payload), " ")
	return key
})

// payloads returns the payloads that have arrived since the last call.
func (b *broker) payloads(t *testing.T) (payloads []string) {
	t.Helper()
	for _, msg := range b.receive(t, len(b.messages)) {
		payloads = append(payloads, string(msg.Payload))
	}
	return payloads
}

func TestReadAheadStopsAtAFailedMessage(t *testing.T) {
	t.Parallel()
	for name, fail := range map[string]func() error{
		"error":     func() error { return errors.New("no route") },
		"rejection": func() error { return sarama.ErrMessageSizeTooLarge },
		"panic":     func() error { panic("bug") },
		"Goexit":    func() error { runtime.Goexit(); return nil },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s, broker := setup(t), newBroker()
				var hasFailed atomic.Bool
				broker.refuse = func(msg *message.Message) error {
					<-time.After(time.Millisecond)
					if string(msg.Payload) == "a 2" && !hasFailed.Swap(true) {
						return fail()
					}
					return nil
				}
				s.storeQuietly(t, "a 1", "a 2", "a 3")

				// The failure comes during a poll, which then has another message for the same run.
				trace := &tracer{before: func(context.Context, string) { <-time.After(time.Millisecond) }}
				s.traced(t, trace, byFirstWord).forward(t, broker)
				broker.receive(t, 1)
				s.publish(t, "a 4")
				pass(3 * time.Second)

				require.Equal(t, []string{"a 2", "a 3", "a 4"}, broker.payloads(t))
				require.Zero(t, s.waiting(t))
			})
		})
	}
}

// There are more of these calls than senders, so each sender has to be replaced.
func TestSendersSurviveGoexit(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		const keys = 200
		s, broker := setup(t), newBroker()
		var calls atomic.Int64
		broker.refuse = func(*message.Message) error {
			if calls.Add(1) <= keys {
				runtime.Goexit()
			}
			return nil
		}
		s.storeQuietly(t, numberedPayloads(keys)...)

		s.traced(t, &tracer{}, byPayload).forward(t, broker)
		pass(5 * time.Second)

		require.Len(t, broker.messages, keys)
	})
}

// forwardStallably returns a function that holds up the forwarder's next statement. Its main loop then can't be
// what notices a discarded message.
func (s *service) forwardStallably(t *testing.T, to *broker) (stall func()) {
	t.Helper()
	var isStalled atomic.Bool
	trace := &tracer{before: func(context.Context, string) {
		if isStalled.Swap(false) {
			<-time.After(3 * outboxes.FreshFor)
		}
	}}
	s.traced(t, trace, byFirstWord).forward(t, to)
	return func() { isStalled.Store(true) }
}

func TestReadAheadForgetsADiscardedMessage(t *testing.T) {
	t.Parallel()
	for name, failures := range map[string]int64{"kept from the scan": 0, "loaded again": 1} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s, broker, entered := setup(t), newBroker(), make(chan struct{})
				var calls atomic.Int64
				broker.refuse = func(msg *message.Message) error {
					if calls.Add(1) <= failures {
						return errors.New("no route")
					}
					if string(msg.Payload) == "a slow" {
						close(entered)
						<-time.After(outboxes.FreshFor + time.Millisecond)
					}
					return nil
				}
				s.storeQuietly(t, "a first", "a slow", "a discarded", "a last")
				stall := s.forwardStallably(t, broker)
				await.Receive(t, entered)
				pass(0)

				stall()
				s.exec(t, `delete from {table} where "offset" = (select max("offset") - 1 from {table})`)
				pass(5 * time.Second)

				require.Equal(t, []string{"a first", "a slow", "a last"}, broker.payloads(t))
			})
		})
	}
}

func TestMessageDiscardedWhileItsTopicIsCongestedIsNotSent(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		const latency = 200 * time.Millisecond
		s := setup(t)
		broker, _ := newBatchingBroker(latency, 1)
		s.storeQuietly(t, numberedPayloads(20)...)
		stall := s.forwardStallably(t, broker)
		broker.receive(t, 1)
		pass(0)

		stall()
		s.exec(t, "delete from {table}")
		pass(outboxes.FreshFor + latency)
		broker.payloads(t)
		pass(5 * time.Second)

		require.Empty(t, broker.messages)
	})
}

func TestDiscardDoesNotInterruptAnotherMessage(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(*message.Message) error {
			<-time.After(2 * time.Second)
			return nil
		}
		s.storeQuietly(t, "a slow", "a discarded")
		s.traced(t, &tracer{}, byFirstWord).forward(t, broker)
		pass(0)

		s.exec(t, `delete from {table} where "offset" = (select max("offset") from {table})`)
		pass(5 * time.Second)

		require.Equal(t, []string{"a slow"}, broker.payloads(t))
	})
}

func TestNothingIsReadBehindAHangingMessage(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		broker.refuse = func(msg *message.Message) error {
			<-msg.Context().Done()
			return msg.Context().Err()
		}
		var loads atomic.Int64
		trace := &tracer{before: func(_ context.Context, statement string) {
			if strings.Contains(statement, ", payload from") {
				loads.Add(1)
			}
		}}
		s.storeQuietly(t, "a 1", "a 2")
		s.traced(t, trace, byFirstWord).forward(t, broker)
		pass(2 * outboxes.FreshFor)

		s.storeQuietly(t, "a 3")
		pass(2 * time.Second)

		require.EqualValues(t, 2, loads.Load(), "only the scans that find new messages load them")
	})
}

func TestUnknownPublisherGetsFewConcurrentCalls(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		var calls atomic.Int64
		broker.refuse = func(*message.Message) error {
			calls.Add(1)
			<-time.After(time.Second)
			return nil
		}
		s.storeQuietly(t, numberedPayloads(200)...)

		s.traced(t, &tracer{}, byPayload).forward(t, broker)
		pass(time.Second / 2)

		require.EqualValues(t, 128, calls.Load())
	})
}

func TestLargeRefusedMessageIsRetriedLessOften(t *testing.T) {
	t.Parallel()
	const first = ` where "offset" = (select min("offset") from {table})`
	for name, repair := range map[string]string{
		"corrected": `update {table} set payload = (select payload from {table} order by "offset" desc limit 1)` + first,
		"discarded": "delete from {table}" + first,
	} {
		for order, option := range map[string]outbox.Option{"total": outbox.WithKey(nil), "keyed": byFirstWord} {
			t.Run(name+"/"+order, func(t *testing.T) {
				t.Parallel()
				pgtest.Simulate(t, func(t *testing.T) {
					s, broker, refusals := setup(t), newBroker(), make(chan time.Time, 10)
					broker.refuse = func(msg *message.Message) error {
						if string(msg.Payload) == "a next" {
							return nil
						}
						refusals <- time.Now()
						return errors.New("too large")
					}
					s.storeQuietly(t, "a "+strings.Repeat("x", 8<<20), "a next")
					s.traced(t, &tracer{}, option).forward(t, broker)

					var refusedAt [4]time.Time
					for i := range refusedAt {
						refusedAt[i] = await.Receive(t, refusals)
					}
					require.GreaterOrEqual(t, refusedAt[3].Sub(refusedAt[2]), 4*time.Second)

					s.exec(t, repair)
					pass(3 * time.Second)
					require.Zero(t, s.waiting(t))
				})
			})
		}
	}
}

func TestLargeMessagesDoNotDelayTheRecoveryOfOthers(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, broker := setup(t), newBroker()
		recoversAt := time.Now().Add(8 * time.Second)
		var smallAttempts atomic.Int64
		broker.refuse = func(msg *message.Message) error {
			if string(msg.Payload) == "b small" {
				smallAttempts.Add(1)
			}
			if len(msg.Payload) > 1<<20 || time.Now().Before(recoversAt) {
				return errors.New("refused")
			}
			return nil
		}
		s.storeQuietly(t, "a "+strings.Repeat("x", 12<<20), "b small")
		s.traced(t, &tracer{}, byFirstWord).forward(t, broker)

		pass(time.Until(recoversAt) + 2*time.Second)

		require.Equal(t, 1, s.waiting(t))
		require.GreaterOrEqual(t, smallAttempts.Load(), int64(7), "the small message is retried about every second")
	})
}

// newBatchingBroker rejects the calls that come within latency of each other as one batch, if there are more
// than limit or one's payload is "bad". A payload that starts with "other" never shares a batch.
func newBatchingBroker(latency time.Duration, limit int) (_ *broker, healthyRejected *atomic.Int64) {
	type batch struct {
		payloads []string
		sent     chan struct{}
	}
	var mu sync.Mutex
	var open *batch

	b, healthyRejected := newBroker(), &atomic.Int64{}
	b.refuse = func(msg *message.Message) error {
		payload := string(msg.Payload)
		if strings.HasPrefix(payload, "other") {
			return nil
		}

		mu.Lock()
		if open == nil {
			open = &batch{sent: make(chan struct{})}
			time.AfterFunc(latency, func() {
				mu.Lock()
				defer mu.Unlock()
				close(open.sent)
				open = nil
			})
		}
		own := open
		own.payloads = append(own.payloads, payload)
		mu.Unlock()

		<-own.sent
		if len(own.payloads) <= limit && !slices.Contains(own.payloads, "bad") {
			return nil
		}
		if payload != "bad" {
			healthyRejected.Add(1)
		}
		return sarama.ErrMessageSizeTooLarge
	}
	return b, healthyRejected
}

func TestBatchesShrinkUntilTheyFit(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		const keys, perKey = 100, 5
		s := setup(t)
		broker, rejected := newBatchingBroker(10*time.Millisecond, 30)
		var payloads []string
		for i := range keys * perKey {
			payloads = append(payloads, fmt.Sprintf("%02d %d", i%keys, i/keys))
		}
		s.storeQuietly(t, payloads...)

		s.traced(t, &tracer{}, byFirstWord).forward(t, broker)
		pass(time.Second)

		arrived := broker.payloads(t)
		slices.SortStableFunc(arrived, func(a, b string) int { return strings.Compare(a[:2], b[:2]) })
		require.Equal(t, slices.Sorted(slices.Values(payloads)), arrived)
		require.Less(t, rejected.Load(), int64(3*keys))
	})
}

func TestRejectedMessageIsRetriedAlone(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		broker, rejected := newBatchingBroker(100*time.Millisecond, 100)
		s.storeQuietly(t, "bad")
		s.traced(t, &tracer{}, byFirstWord).forward(t, broker)
		pass(150 * time.Millisecond)

		for i := range 50 {
			s.publish(t, strconv.Itoa(i))
			pass(50 * time.Millisecond)
		}
		pass(2 * time.Second)

		require.Len(t, broker.messages, 50)
		require.Zero(t, rejected.Load())
	})
}

// It takes minutes to find out that each of these messages is rejected on its own.
func TestRejectedTopicLetsOthersPass(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		broker, _ := newBatchingBroker(200*time.Millisecond, 0)
		s.storeQuietly(t, numberedPayloads(1100)...)
		require.NoError(t, s.handle(t, func(ctx context.Context) error { return s.Publish("invoices", label(ctx, "other")) }))

		s.traced(t, &tracer{}, byFirstWord).forward(t, broker)
		pass(5 * time.Second)

		require.Equal(t, []string{"other"}, broker.payloads(t))
	})
}
