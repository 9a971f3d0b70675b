package shoptest

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// testShutdown closes the router while it works. The next instance finishes the events.
func testShutdown(t *testing.T, s *Shop) {
	t.Helper()
	var events []string
	for _, test := range []struct {
		eventID     string
		inHandler   func(ctx context.Context, awaitClose func()) error
		inPublisher func(awaitClose func(), publish func() error) error
		committed   int
	}{
		{eventID: "handler gives up", committed: 0, inHandler: func(ctx context.Context, _ func()) error {
			<-ctx.Done()
			return ctx.Err()
		}},
		{eventID: "handler succeeds", committed: 1, inHandler: func(_ context.Context, awaitClose func()) error {
			awaitClose() // so the label cannot be published
			return nil
		}},
		{eventID: "label is published", committed: 1, inPublisher: func(awaitClose func(), publish func() error) error {
			err := publish()
			awaitClose() // so the ack is lost
			return err
		}},
	} {
		caught, stopping, closed := make(chan struct{}), make(chan struct{}), make(chan struct{})
		catch := sync.OnceFunc(func() { close(caught) })
		awaitClose := func() {
			<-stopping
			select {
			case <-closed:
			// If a message comes meanwhile, the router closes the publisher after the handlers. The checks hold in both cases.
			case <-time.After(2 * limits.ShutdownWait):
			}
		}
		// Each try meets the trouble, because the broker may redeliver the event before the router closes.
		i := s.Start(t, Plan{
			closed: closed,
			Handle: func(ctx context.Context, eventID string, _ int) error {
				if eventID != test.eventID || test.inHandler == nil {
					return nil
				}
				catch()
				return test.inHandler(ctx, awaitClose)
			},
			Send: func(eventID string, _ int, publish func() error) error {
				if eventID != test.eventID || test.inPublisher == nil {
					return publish()
				}
				catch()
				return test.inPublisher(awaitClose, publish)
			},
		})
		s.Order(t, test.eventID)
		await.Receive(t, caught)

		close(stopping)
		i.Stop(t)

		require.Equal(t, test.committed, s.Effects(t)["create-label "+test.eventID], test.eventID)
		events = append(events, test.eventID)
	}

	i, load := s.Start(t, Plan{}), EventIDs(30)
	s.Order(t, load...)
	await.True(t, func() bool { return len(s.Effects(t)) > len(load)/2 })
	i.Stop(t)

	s.RequireProcessedOnce(t, s.Start(t, Plan{}), append(events, load...)...)
	require.Empty(t, s.DeadLetters(t))
}

// RollingDeployments replaces instances while they work. For a moment, two share the events.
func RollingDeployments(t *testing.T, a Adapter, deployments int) {
	t.Helper()
	s, events := Setup(t, a, func(p *Place) { p.Partitions = 4 }), EventIDs(100)
	s.Order(t, append(events, events...)...)

	i := s.Start(t, Plan{})
	for range deployments {
		before := min(len(s.Effects(t)), 2*len(events)-1)
		await.True(t, func() bool { return len(s.Effects(t)) > before })
		next := s.Start(t, Plan{})
		i.Stop(t)
		i = next
	}

	s.RequireProcessedOnce(t, i, events...)
	require.Empty(t, s.DeadLetters(t))
}
