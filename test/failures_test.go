package idempotency_test

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

func TestFailureIsSaved(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithRetries(0))
		failWith := func(text string) message.HandlerFunc {
			return b.Middleware.Middleware(func(*message.Message) ([]*message.Message, error) { return nil, errors.New(text) })
		}

		_, err := failWith("no such card\x00\xff")(order("1"))
		require.Error(t, err)
		_, err = failWith(strings.Repeat("out of paper ", 1000))(order("2"))
		require.Error(t, err)
		_, err = failWith("")(message.NewMessage("", nil))
		require.ErrorIs(t, err, idempotency.ErrMissingKey)

		events, err := b.store.Failed(t.Context(), "", 10)
		require.NoError(t, err)
		require.Len(t, events, 3)
		require.Empty(t, events[0].EventID)
		require.Equal(t, idempotency.Refused, events[0].Outcome)
		require.Less(t, len(events[1].Error), 1001)
		require.Equal(t, "no such card??", events[2].Error)
		require.Equal(t, idempotency.Failed, events[2].Outcome)

		_, err = b.Middleware.Middleware(createLabel)(order("2"))
		require.NoError(t, err)
		events, err = b.store.Failed(t.Context(), "2", 10)
		require.NoError(t, err)
		require.Empty(t, events, "it is processed")
	})
}

// busyStore takes long to save a failure, like SQLite behind a slow handler.
type busyStore struct {
	*faultyStore
	takes        time.Duration
	begun, saved atomic.Int64
}

func (s *busyStore) SaveFailure(ctx context.Context, _ idempotency.FailedEvent) error {
	s.begun.Add(1)
	select {
	case <-time.After(s.takes):
		s.saved.Add(1)
	case <-ctx.Done():
	}
	return ctx.Err()
}

func TestFailureInABusyDatabase(t *testing.T) {
	t.Parallel()
	start := func(t *testing.T, pub message.Publisher, takes time.Duration, handle func(ctx context.Context)) (*busyStore, *router, *topic) {
		t.Helper()
		store, r := &busyStore{faultyStore: setup(t).store, takes: takes}, newRouter(t)
		idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		dead, poison := poisonQueue(t)
		r.AddMiddleware(poison)
		r.AddHandler("shipping", "orders", r.channel, "labels", pub, func(msg *message.Message) ([]*message.Message, error) {
			handle(msg.Context())
			return nil, idempotency.ErrTooOld
		})
		idem.Install(r.Router)
		r.start(t)
		return store, r, dead
	}

	inBubble(t, "DoesNotHoldUpDeadLetters", func(t *testing.T) {
		store, r, dead := start(t, &topic{}, 15*time.Second, func(context.Context) {})

		for i := range 33 {
			r.publish(t, "orders", order(strconv.Itoa(i)))
			wait(2 * time.Second)
			require.Len(t, dead.uuids(), i+1)
		}
		wait(time.Minute)

		require.EqualValues(t, 33, store.saved.Load())
	})

	inBubble(t, "TakesBoundedMemory", func(t *testing.T) {
		store, logs := &busyStore{faultyStore: setup(t).store, takes: 15 * time.Second}, &logtest.Log{}
		idem, err := idempotency.New(store, subscriber, idempotency.WithLogger(logs.Brief()))
		require.NoError(t, err)

		for range 40 {
			go func() { _, _ = idem.Middleware(createLabel)(message.NewMessage("", nil)) }()
		}
		wait(time.Minute)

		require.EqualValues(t, 32, store.begun.Load())
		require.Equal(t, 8, strings.Count(strings.Join(logs.All(), "\n"), "can't save an event's error"))
	})

	inBubble(t, "KeepsEveryFinalFailure", func(t *testing.T) {
		store := &busyStore{faultyStore: setup(t).store, takes: 15 * time.Second}
		idem, err := idempotency.New(store, subscriber, idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)

		for i := range 40 {
			go func() {
				_, _ = idem.Middleware(withCallback(markFailed, failsWith(errNoAddress)))(order(strconv.Itoa(i)))
			}()
		}
		wait(14 * time.Second)
		require.EqualValues(t, 32, store.begun.Load())
		wait(time.Minute)

		require.EqualValues(t, 40, store.saved.Load())
	})

	// These take real time, because a closing router waits for a mutex, which stops a simulated clock.
	for name, pub := range map[string]message.Publisher{"AfterTheFailure": &topic{}, "DuringTheHandler": &topic{}, "WithoutPublisher": nil} {
		t.Run("SurvivesAShutdown"+name, func(t *testing.T) {
			t.Parallel()
			begun, isDuring := make(chan struct{}), name == "DuringTheHandler"
			store, r, dead := start(t, pub, 2*time.Second, func(ctx context.Context) {
				if close(begun); isDuring {
					<-ctx.Done()
				}
			})
			require.NoError(t, r.channel.Publish("orders", order("1")))
			<-begun
			await.True(t, func() bool { return isDuring || len(dead.uuids()) == 1 })

			require.NoError(t, r.Close())

			require.EqualValues(t, 1, store.saved.Load())
		})
	}
}
