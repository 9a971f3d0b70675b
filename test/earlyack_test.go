package idempotency_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// An ack usually shows that all earlier events of the ordering key are settled. That is not so if other middleware acks early.
func TestEarlyAckKeepsTheOrderOfOtherEvents(t *testing.T) {
	t.Parallel()
	inBubble(t, "BehindOneThatIsRedelivered", func(t *testing.T) {
		b := newOrdered(t)
		b.then = func(msgs []*message.Message) error {
			if len(b.attempts("bad")) == 0 {
				return failOnBad(msgs)
			}
			return nil
		}
		b.run(t, func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				switch msg.Metadata.Get(idempotency.EventIDMetadata) {
				case "acked":
					msg.Ack()
				case "bad":
					// The pause gives later events the time to overtake.
					defer func() { <-time.After(10 * time.Second) }()
				}
				return next(msg)
			}
		})

		b.line(orders("first", "bad", "acked", "last")...)
		wait(time.Minute)

		require.Contains(t, b.called(), "bad acked last")
		require.Equal(t, []string{"first", "bad", "last"}, b.mem.Effects())
	})
}
