package idempotency_test

import (
	"context"
	"maps"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/contract"
)

// The letters stand for PoisonQueue, Timeout and Retry, and for this middleware if it is added without Install.
func TestDeadLetterInAnyOrderOfMiddleware(t *testing.T) {
	t.Parallel()
	for _, chain := range []string{"PT", "TP", "PTR", "PRT", "TPR", "RPT", "PTI", "TPI", "PTRI", "PRTI"} {
		inBubble(t, chain, func(t *testing.T) {
			b, r := setup(t, idempotency.WithRetries(0)), newRouter(t)
			dead := &topic{publish: func(msg *message.Message) error { return msg.Context().Err() }}
			poison, err := middleware.PoisonQueue(dead, "dead")
			require.NoError(t, err)
			for _, letter := range chain {
				r.AddMiddleware(map[rune]message.HandlerMiddleware{
					'P': poison, 'T': middleware.Timeout(time.Second), 'R': middleware.Retry{MaxRetries: 2}.Middleware, 'I': b.Middleware.Middleware,
				}[letter])
			}
			if chain[len(chain)-1] != 'I' {
				b.Install(r.Router)
			}
			var runs atomic.Int64
			r.addConsumer("shipping", "orders", func(msg *message.Message) ([]*message.Message, error) {
				if runs.Add(1) > 1 {
					<-msg.Context().Done()
				}
				return nil, errPaper
			})
			r.start(t)

			for _, id := range []string{"fails", "hangs"} {
				r.publish(t, "orders", order(id))
				<-time.After(time.Minute)
			}

			require.Equal(t, []string{"uuid of fails", "uuid of hangs"}, dead.uuids())
		})
	}
}

// impatient is a subscriber that takes a message back after 30 seconds and ignores a later ack, as those for SQL and NATS do.
type impatient chan *message.Message

func (impatient) Close() error { return nil }

func (s impatient) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	context.AfterFunc(ctx, func() { close(s) })
	return s, nil
}

// deliver reports whether the message was acked in time.
func (s impatient) deliver(msg *message.Message) bool {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	msg.SetContext(ctx)
	s <- msg
	<-ctx.Done()
	isAcked := false
	select {
	case <-msg.Acked():
		isAcked = true
	default:
	}
	wait(time.Minute)
	return isAcked
}

// Without the middleware, each of these services has its dead letter long before the deadline.
func TestDeadLetterAlthoughRetriesOutlastTheAckDeadline(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		takes        time.Duration
		outerRetries int
	}{"SlowHandler": {20 * time.Second, 0}, "OuterRetry": {4 * time.Second, 2}} {
		inBubble(t, name, func(t *testing.T) {
			b, r, broker, dead := setup(t), newRouter(t), make(impatient), &topic{}
			poison, err := middleware.PoisonQueue(dead, "dead")
			require.NoError(t, err)
			r.AddMiddleware(poison)
			if test.outerRetries > 0 {
				r.AddMiddleware(middleware.Retry{MaxRetries: test.outerRetries}.Middleware)
			}
			b.Install(r.Router)
			var runs atomic.Int64
			r.AddConsumerHandler("shipping", "orders", broker, func(*message.Message) error {
				runs.Add(1)
				<-time.After(test.takes)
				return errPaper
			})
			r.start(t)

			for deliveries := 1; !broker.deliver(order("1")); deliveries++ {
				require.Less(t, deliveries, 4, "each delivery must use up one of the three retries")
			}

			require.Equal(t, []string{"uuid of 1"}, dead.uuids())
			require.GreaterOrEqual(t, runs.Load(), int64(4), "the event must get its retries")
			require.False(t, broker.deliver(order("1")), "a dead letter that is sent again must get new retries")
		})
	}
}

func TestUndecodedMessageReachesNoHandler(t *testing.T) {
	t.Parallel()
	for _, mark := range []string{"idempotency_unreadable", "kafka_unreadable"} {
		msg := order("1")
		msg.Metadata.Set(mark, "the registry is down")

		_, err := setup(t, subscriber).Middleware.Middleware(createLabel)(msg)

		require.ErrorIs(t, err, idempotency.ErrMissingKey)
		require.ErrorContains(t, err, "the registry is down")
	}
}

func TestDecodeErrorOfAnEarlierDeliveryIsIgnored(t *testing.T) {
	t.Parallel()
	original := message.Metadata{"name": "Placed", "tenant": "eu"}
	for name, test := range map[string]struct {
		uuid    string
		headers message.Metadata
	}{
		"DeadLetterMarshaler": {"1", original},
		"another marshaler": {"", message.Metadata{
			"kafka_unreadable._watermill_message_uuid": "1", "kafka_unreadable.name": "Placed", "kafka_unreadable.tenant": "eu", "name": "Letter",
		}},
	} {
		inBubble(t, name, func(t *testing.T) {
			newLetter := func(ctx context.Context) *message.Message {
				letter := message.NewMessageWithContext(ctx, test.uuid, nil)
				letter.Metadata = message.Metadata{"idempotency_unreadable": "no schema", "kafka_unreadable": "no schema", "reason_poisoned": "refused"}
				maps.Copy(letter.Metadata, test.headers)
				return letter
			}
			b := setup(t, subscriber)
			require.NoError(t, b.handle(&message.Message{UUID: "1", Metadata: original}))

			require.NoError(t, b.handle(newLetter(t.Context())))
			fromParallel := context.WithValue(t.Context(), contract.PositionKey, map[string]string{}) //nolint:staticcheck // The contract's key is a string.
			require.ErrorContains(t, b.handle(newLetter(fromParallel)), "no schema")

			require.Equal(t, []idempotency.Outcome{idempotency.Processed, idempotency.Duplicate, idempotency.Refused}, b.outcomes())
		})
	}
}
