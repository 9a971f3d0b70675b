package amqpmessage_test

import (
	"context"
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

func TestParallelReportsMistakes(t *testing.T) {
	t.Parallel()

	_, err := amqpmessage.Parallel(nil, 1)
	require.ErrorContains(t, err, "subscriber must not be nil")

	_, err = amqpmessage.Parallel(&subscriptions{}, 0)
	require.ErrorContains(t, err, "concurrency must be at least 1")
}

func TestParallelMergesSubscriptions(t *testing.T) {
	t.Parallel()
	s := &subscriptions{}
	parallel, err := amqpmessage.Parallel(s, 3)
	require.NoError(t, err)

	messages, err := parallel.Subscribe(t.Context(), "orders")
	require.NoError(t, err)

	require.Len(t, s.channels, 3)
	for _, channel := range s.channels {
		msg := message.NewMessage("", nil)
		channel <- msg
		require.Same(t, msg, receive(t, messages))
		close(channel)
	}
	_, isOpen := <-messages
	require.False(t, isOpen)
}

func TestParallelAnnouncesACapacityForEachSubscription(t *testing.T) {
	t.Parallel()
	s, capacities := &subscriptions{}, make(map[message.Subscriber]int)
	parallel, err := amqpmessage.Parallel(s, 3)
	require.NoError(t, err)
	ctx := context.WithValue(t.Context(), struct{ IdempotencyCapacity bool }{}, func(owner message.Subscriber, n int) { capacities[owner] = n })

	for _, topic := range []string{"orders", "refunds"} {
		_, err := parallel.Subscribe(ctx, topic)
		require.NoError(t, err)
	}

	require.Equal(t, []int{3, 3}, slices.Collect(maps.Values(capacities)))
	for _, channel := range s.channels {
		close(channel)
	}
}

func TestParallelSubscribesCompletelyOrNotAtAll(t *testing.T) {
	t.Parallel()
	s := &subscriptions{limit: 2}
	parallel, err := amqpmessage.Parallel(s, 3)
	require.NoError(t, err)

	_, err = parallel.Subscribe(t.Context(), "orders")

	require.ErrorIs(t, err, errLimit)
	require.Len(t, s.channels, 2)
	for i, channel := range s.channels {
		require.ErrorIs(t, s.contexts[i].Err(), context.Canceled)
		close(channel)
	}
}

// Otherwise the subscription would wait for the ack, and never end.
func TestParallelReturnsMessagesThatNobodyTakes(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	s := &subscriptions{}
	parallel, err := amqpmessage.Parallel(s, 1)
	require.NoError(t, err)
	_, err = parallel.Subscribe(ctx, "orders")
	require.NoError(t, err)
	msg := message.NewMessageWithContext(s.contexts[0], "", nil)

	s.channels[0] <- msg
	cancel()

	receive(t, msg.Nacked())
	close(s.channels[0])
}

var errLimit = errors.New("no channel left")

// subscriptions is a subscriber with a limit, if that is not 0.
type subscriptions struct {
	limit    int
	contexts []context.Context
	channels []chan *message.Message
}

// Subscribe implements [message.Subscriber].
func (s *subscriptions) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	if s.limit > 0 && len(s.channels) == s.limit {
		return nil, errLimit
	}
	channel := make(chan *message.Message)
	s.channels = append(s.channels, channel)
	s.contexts = append(s.contexts, ctx)
	return channel, nil
}

// Close implements [message.Subscriber].
func (*subscriptions) Close() error { return nil }
