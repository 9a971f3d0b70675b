package shoptest

import (
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// Line is a subscriber for which all orders have one ordering key.
type Line struct {
	Subscriber message.Subscriber
	Order      func(t *testing.T, eventIDs ...string)
	// Interrupt makes the broker take the events back, and deliver them again to the same subscriber.
	Interrupt func()
}

// Handover takes the events away from a subscriber while the handler has the first one. The next owner may be past them,
// so the handler must get none of those deliveries afterwards.
func Handover(t *testing.T, a Adapter, newLine func(t *testing.T, s *Shop) Line) {
	t.Helper()
	for name, c := range map[string]struct {
		firstResult error
		// early is how many events the middleware gets before the first has finished.
		early int64
		want  []string
	}{
		"InvitedEventsDoNotStart": {nil, 3, []string{"old 1", "new 2", "new 3"}},
		"NoRetryStarts":           {ErrPaper, 1, []string{"old 1", "new 1", "new 2", "new 3"}},
		"NoHeldEventStarts":       {idempotency.Unavailable(ErrPaper), 1, []string{"old 1", "new 1", "new 2", "new 3"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := Setup(t, a)
			line := newLine(t, s)
			var arrived atomic.Int64
			running, proceed, runs := make(chan *message.Message, 1), make(chan struct{}), make(chan string, 100)
			finishFirst := sync.OnceFunc(func() { close(proceed) })
			defer finishFirst()
			var hasRun atomic.Bool
			handle := func(msgs []*message.Message) error {
				for _, msg := range msgs {
					runs <- msg.Metadata.Get("owner") + " " + OrderOf(msg)
					if err := s.Write(msg.Context(), "create-label", OrderOf(msg)); err != nil {
						return err
					}
				}
				if hasRun.Swap(true) {
					return nil
				}
				running <- msgs[0]
				<-proceed
				return c.firstResult
			}
			// The first deliveries are those of the old owner.
			subscriber, err := message.MessageTransformSubscriberDecorator(func(msg *message.Message) {
				if msg.Metadata.Set("owner", "new"); arrived.Add(1) <= c.early {
					msg.Metadata.Set("owner", "old")
				}
			})(line.Subscriber)
			require.NoError(t, err)
			i := s.NewInstance(t, s.Store)
			if c.early > 1 {
				idempotency.AddOrderedBatchHandler(i.Router, "create-label", s.Orders, subscriber, handle)
			} else {
				i.AddConsumerHandler("create-label", s.Orders, subscriber, func(msg *message.Message) error { return handle([]*message.Message{msg}) })
			}
			i.Start(t)
			line.Order(t, "1")
			first := await.Receive(t, running)
			line.Order(t, "2", "3")
			await.Value(t, c.early, arrived.Load)

			line.Interrupt()
			isLost, ok := first.Context().Value(contract.LostKey{}).(contract.LostFunc)
			require.True(t, ok)
			await.True(t, isLost, "the subscriber still has the event")
			require.NoError(t, first.Context().Err(), "a running handler may finish")
			finishFirst()

			for _, want := range c.want {
				require.Equal(t, want, await.Receive(t, runs))
			}
			await.Value(t, 3, func() int { return s.Count(t, "select count(*) from effect") })
			require.Empty(t, s.DeadLetters(t))
		})
	}
}
