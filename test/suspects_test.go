package idempotency_test

import (
	"cmp"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// The tests with processes that really crash are in integration/kills/crashloop.
func TestSuspects(t *testing.T) {
	t.Parallel()

	for name, result := range map[string]error{"HealthyStartLogsOneLine": nil, "BadDeployLogsOneLine": errPaper} {
		inBubble(t, name, func(t *testing.T) {
			b := setup(t, subscriber)
			handle := b.Middleware.Middleware(func(*message.Message) ([]*message.Message, error) { return nil, result })

			for i := range 50 {
				_, err := handle(order(strconv.Itoa(i)))
				require.ErrorIs(t, err, result)
			}

			require.Len(t, b.logs.Suspects(), 1)
		})
	}

	inBubble(t, "EventsAtOnceLogOneLine", func(t *testing.T) {
		b := setup(t, subscriber)
		handle := b.Middleware.Middleware(func(*message.Message) ([]*message.Message, error) {
			<-time.After(step)
			return nil, nil
		})

		var deliveries sync.WaitGroup
		for i := range 100 {
			deliveries.Go(func() { _, _ = handle(order(strconv.Itoa(i))) })
		}
		deliveries.Wait()

		require.Len(t, b.logs.Suspects(), 1)
	})

	inBubble(t, "FirstEventBehindDuplicatesIsNamed", func(t *testing.T) {
		before, logs := setup(t, subscriber), &logtest.Log{}
		restarted, err := idempotency.New(before.store, subscriber, idempotency.WithLogger(logs.Logger()))
		require.NoError(t, err)
		deliver := func(to *idempotency.Middleware, ids ...string) {
			for _, id := range ids {
				_, err := to.Middleware(createLabel)(order(id))
				require.NoError(t, err)
			}
		}
		deliver(before.Middleware, "1", "2")

		deliver(restarted, "1", "2", "3", "4")

		require.Len(t, logs.Suspects(), 1)
		require.Contains(t, logs.Suspects()[0], "event_id=3")
	})

	inBubble(t, "BatchIsNamedAsAWhole", func(t *testing.T) {
		b := setupWithFields(t)
		// The lone event waits for another instance and is a duplicate, so that the batch forms and runs first.
		other, err := idempotency.New(b.store, idempotency.WithSubscriberID("count"), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		go func() {
			_, _ = other.Middleware(func(*message.Message) ([]*message.Message, error) {
				<-time.After(step)
				return nil, nil
			})(order("lone"))
		}()
		synctest.Wait()

		b.together(orders("1", "2", "3")...)
		b.together(orders("4", "5", "6")...)

		require.Len(t, b.logs.Suspects(), 1)
		require.Contains(t, b.logs.Suspects()[0], `event_ids="[1 2 3]"`)
		require.NotContains(t, b.logs.Suspects()[0], "event_id=")
	})
}

func TestHangingHandlerIsLoggedWithItsEvents(t *testing.T) {
	t.Parallel()
	for want, ids := range map[string][]string{"event_id=1": {"1"}, `event_ids="[1 2 3]"`: {"1", "2", "3"}} {
		inBubble(t, want, func(t *testing.T) {
			b := setupWithFields(t)
			b.then = hangOn("1")

			b.together(orders(ids...)...)
			wait(time.Hour)

			skip := `idempotency skip count 1"`
			if len(ids) > 1 {
				skip = `idempotency skip count ID"`
			}
			require.Len(t, b.logs.With("messages wait for their handler", want, "middleware.Timeout", skip), 1)
		})
	}
}

// The queue is longer than the timeout, and one event hangs. Neither may fail or stop the others.
func TestOneByOneVariable(t *testing.T) {
	t.Setenv("IDEMPOTENCY_ONE_BY_ONE", "1")
	synctest.Test(t, func(t *testing.T) {
		b := setupWithFields(t, middleware.Timeout(time.Second))
		b.then = func(msgs []*message.Message) error { return cmp.Or(msgs[0].Context().Err(), hangOn("2")(msgs)) }

		b.send(orders("1", "2", "3", "4")...)
		wait(5 * time.Second)
		require.Len(t, b.logs.Suspects(), 2)
		wait(time.Minute)
		require.Equal(t, []string{"1", "2", "3", "4"}, b.called())
		wait(time.Hour)

		require.Len(t, b.logs.Suspects(), 4)
		require.Len(t, b.logs.With("messages wait for their handler", "event_id=2"), 1)
		require.Len(t, b.logs.With("IDEMPOTENCY_ONE_BY_ONE is set", "unset the variable"), 1)
	})
}

// setupWithFields is [setupBatching] with a log that keeps the fields of its lines.
func setupWithFields(t *testing.T, outer ...message.HandlerMiddleware) *batching {
	t.Helper()
	b := newBatching(t)
	idem, err := idempotency.New(b.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(b.logs.Logger()))
	require.NoError(t, err)
	b.AddMiddleware(outer...)
	idem.Install(b.Router)
	b.add("count")
	b.start(t)
	return b
}

func hangOn(firstID string) func(msgs []*message.Message) error {
	return func(msgs []*message.Message) error {
		if eventIDs(msgs)[0] == firstID {
			<-time.After(10 * time.Minute)
		}
		return nil
	}
}
