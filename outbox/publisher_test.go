package outbox_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// The ways of single messages are tested for all databases in integration/internal/unprotectedtest.

func (s *service) openPublisher(t *testing.T, to message.Publisher, opts ...outbox.Option) *outbox.Publisher {
	t.Helper()
	publisher, err := outbox.OpenPublisher(t.Context(), s.db, to, append(opts, outbox.WithSchema(s.schema))...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })
	return publisher
}

// GoChannel would drop the message that the last process has left.
func TestPublisherForwardsOnlyWhileTheRouterRuns(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, channel, router := setup(t), gochannel.NewGoChannel(gochannel.Config{}, nil), message.NewDefaultRouter(nil)
		left, received := s.publish(t, "left"), make(chan string, 1)
		router.AddConsumerHandler("announce", "labels", channel, func(msg *message.Message) error { received <- msg.UUID; return nil })
		ctx, stop := context.WithCancel(t.Context())
		stopped := make(chan error)

		s.openPublisher(t, channel).Start(ctx, router)
		<-time.After(time.Second)
		go func() { stopped <- router.Run(ctx) }()

		require.Equal(t, left[0], await.Receive(t, received))
		stop()
		require.NoError(t, await.Receive(t, stopped))
		s.publish(t, "for the next process")
		<-time.After(time.Second)
		require.Equal(t, 1, s.waiting(t))
	})
}

// closingBroker remembers that it was closed.
type closingBroker struct {
	*broker
	isClosed atomic.Bool
}

func (b *closingBroker) Close() error {
	b.isClosed.Store(true)
	return nil
}

func TestOnlyShutdownClosesThePublisher(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, b := setup(t), &closingBroker{broker: newBroker()}
		begun := make(chan struct{})
		b.refuse = func(*message.Message) error {
			close(begun)
			<-time.After(time.Second)
			require.False(t, b.isClosed.Load(), "a message is on its way")
			return nil
		}
		publisher := s.openPublisher(t, b)
		publisher.Start(t.Context(), nil)

		require.NoError(t, publisher.Close())
		require.NoError(t, s.handle(t, func(ctx context.Context) error { return publisher.Publish("labels", label(ctx, "1")) }))
		await.Receive(t, begun)
		require.NoError(t, publisher.Shutdown())

		require.True(t, b.isClosed.Load())
		require.Len(t, b.messages, 1)
		require.Zero(t, s.waiting(t))
	})
}

func TestPublisherLogsThatItDoesNotForward(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, log := setup(t), &logtest.Log{}
		publisher := s.openPublisher(t, newBroker(), outbox.WithLogger(log.Logger()))
		linesAfter := func(d time.Duration) int {
			<-time.After(d)
			require.NoError(t, s.handle(t, func(ctx context.Context) error { return publisher.Publish("labels", label(ctx, "1")) }))
			return len(log.With("level=ERROR", "isn't forwarding"))
		}

		require.Equal(t, []int{0, 1, 1}, []int{linesAfter(0), linesAfter(time.Minute), linesAfter(time.Minute)})
		publisher.Start(t.Context(), nil)
		require.Equal(t, 1, linesAfter(11*time.Second))
		require.NoError(t, publisher.Shutdown())
		require.Equal(t, []int{1, 2}, []int{linesAfter(0), linesAfter(time.Minute)})
	})
}

func TestPublisherNeedsABroker(t *testing.T) {
	t.Parallel()
	s := setup(t)

	for _, to := range []message.Publisher{nil, s.Outbox, s.openPublisher(t, newBroker())} {
		_, err := outbox.NewPublisher(t.Context(), s.db, to, outbox.WithSchema(s.schema))

		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, "must be your message broker's own publisher")
	}
}
