package idempotency_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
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
