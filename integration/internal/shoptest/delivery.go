package shoptest

import (
	"context"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// testSlowHandler holds an event until the broker has redelivered it. The second claim waits for the first one.
func testSlowHandler(t *testing.T, s *Shop) {
	t.Helper()
	entered, release := make(chan struct{}), make(chan struct{})
	first := s.Start(t, Plan{Handle: func(_ context.Context, eventID string, try int) error {
		if eventID == "slow" && try == 1 {
			close(entered)
			<-release
		}
		return nil
	}})
	s.Order(t, "slow", "1", "2")
	await.Receive(t, entered)

	if s.Adapter.IgnoresDeadline {
		go func() { _ = first.Close() }()
	}
	second := s.Start(t, Plan{}) // Kafka gives it the partition when the deadline is over
	await.True(t, func() bool {
		return s.Count(t, "select count(*) from pg_stat_activity where wait_event_type = 'Lock' and query like '%'||$1||'%idempotency_claim%'", s.Schema) > 0
	})
	close(release)

	await.Value(t, 6, func() int { return len(s.Effects(t)) })
	first.Stop(t)
	s.RequireProcessedOnce(t, second, "slow", "1", "2")
	require.Empty(t, s.DeadLetters(t))
}

// testBrokenEvent has no dead-letter queue. The event comes back until a new release can process it.
func testBrokenEvent(t *testing.T, s *Shop) {
	t.Helper()
	const tries = 5
	entered, count := make(chan struct{}), Counter()
	start := func(handle func(ctx context.Context, eventID string) error) *Instance {
		return Launch(t, func() *Instance {
			idem, err := idempotency.New(s.Store, idempotency.WithSubscriberPrefix(""), idempotency.WithRetries(0), Quiet)
			require.NoError(t, err)
			i := s.NewRouter(t)
			idem.Install(i.Router)
			i.Consume(t, s, "create-label", s.Orders, func(msg *message.Message) error {
				return errors.Join(s.Write(msg.Context(), "create-label", OrderOf(msg)), handle(msg.Context(), OrderOf(msg)))
			})
			return i
		})
	}
	i := start(func(ctx context.Context, eventID string) error {
		if eventID != "broken" {
			return nil
		}
		if count(eventID) == tries {
			close(entered)
			<-ctx.Done() // the router must be able to close
		}
		return ErrPaper
	})

	s.Order(t, "broken", "1", "2")
	await.Receive(t, entered)

	if s.Adapter.Blocks {
		require.Empty(t, s.Effects(t))
	} else {
		await.Value(t, map[string]int{"create-label 1": 1, "create-label 2": 1}, func() map[string]int { return s.Effects(t) })
	}
	i.Stop(t)
	s.RequireOnce(t, start(func(context.Context, string) error { return nil }), []string{"create-label"}, []string{"broken", "1", "2"})
}
