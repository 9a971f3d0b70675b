package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

var errCarrier = errors.New("503 from the carrier")

// failingFor returns a handler that fails with err until d has passed, and the number of its runs.
func failingFor(d time.Duration, err error) (message.HandlerFunc, *atomic.Int32) {
	began, runs := time.Now(), new(atomic.Int32)
	return writeThen(func(*message.Message) ([]*message.Message, error) {
		if runs.Add(1); time.Since(began) < d {
			return nil, err
		}
		return nil, nil
	}), runs
}

func TestMarksKeepTheError(t *testing.T) {
	t.Parallel()
	require.NoError(t, errors.Join(idempotency.Unavailable(nil), idempotency.UnavailableFor(nil, time.Second), idempotency.Permanent(nil)))
	for _, err := range []error{idempotency.Unavailable(errCarrier), idempotency.Permanent(errCarrier)} {
		require.ErrorIs(t, err, errCarrier)
		require.EqualError(t, err, errCarrier.Error())
	}
}

func TestMarksBehindOtherMiddleware(t *testing.T) {
	t.Parallel()
	unavailable, permanent := idempotency.Unavailable(errCarrier), idempotency.Permanent(errPaper)
	for name, c := range map[string]struct {
		err    error
		lasts  time.Duration
		isDead bool
	}{
		"Unavailable":             {unavailable, 20 * time.Minute, false},
		"WrappedUnavailable":      {fmt.Errorf("ship: %w", errors.Join(errPaper, unavailable)), 5 * time.Minute, false},
		"UnavailableUnclearError": {idempotency.Unavailable(errSlow), 5 * time.Minute, false},
		"Permanent":               {permanent, time.Minute, true},
		"WrappedPermanent":        {fmt.Errorf("ship: %w", errors.Join(errCarrier, permanent)), time.Minute, true},
		"PermanentDatabaseError":  {idempotency.Permanent(errDown), 5 * time.Minute, false},
		"PermanentUnclearError":   {idempotency.Permanent(errSlow), 30 * time.Second, false},
		"BothJoined":              {errors.Join(unavailable, permanent), time.Minute, true},
		"BothNested":              {idempotency.UnavailableFor(permanent, time.Minute), time.Minute, true},
	} {
		inBubble(t, name, func(t *testing.T) {
			b, r, dead := setup(t), newRouter(t), &topic{}
			poison, err := middleware.PoisonQueue(dead, "dead")
			require.NoError(t, err)
			r.AddMiddleware(poison, middleware.Retry{MaxRetries: 2}.Middleware, middleware.Timeout(time.Second))
			b.Install(r.Router)
			handler, runs := failingFor(c.lasts, c.err)
			r.addConsumer("shipping", "orders", handler)
			r.start(t)

			r.publish(t, "orders", order("1"))
			<-time.After(c.lasts + time.Minute)
			synctest.Wait()

			if c.isDead {
				require.Len(t, dead.messages, 1)
				require.EqualValues(t, 1, runs.Load())
				require.Empty(t, b.store.Effects())
			} else {
				require.Empty(t, dead.messages)
				require.Len(t, b.store.Effects(), 1)
			}
		})
	}
}

func TestPermanentFailsOnlyItsPartOfAMessage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		r.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				for _, id := range []string{"broken", "healthy"} {
					_, _ = next(message.NewMessageWithContext(msg.Context(), id, nil))
				}
				return nil, nil
			}
		})
		b.Install(r.Router)
		r.addConsumer("shipping", "orders", func(msg *message.Message) ([]*message.Message, error) {
			return nil, idempotency.Permanent(map[string]error{"broken": errPaper}[msg.UUID])
		})
		r.start(t)

		r.publish(t, "orders", order("1"))

		require.Equal(t, []idempotency.Outcome{idempotency.Failed, idempotency.Processed}, b.outcomes())
	})
}

func TestRetryAfter(t *testing.T) {
	t.Parallel()
	after := func(d time.Duration) error { return idempotency.UnavailableFor(errCarrier, d) }
	for name, c := range map[string]struct {
		err  error
		wait time.Duration
	}{
		"Negative":         {after(math.MinInt64), 0},
		"Huge":             {after(math.MaxInt64), time.Hour},
		"Longest":          {fmt.Errorf("ship: %w", errors.Join(after(time.Second), idempotency.Unavailable(after(time.Minute)))), time.Minute},
		"DatabaseFailsToo": {errors.Join(errDown, after(time.Minute)), time.Minute},
	} {
		inBubble(t, name, func(t *testing.T) {
			b, began := setup(t, subscriber, idempotency.WithMaxHold(2*time.Hour), idempotency.WithRetries(0)), time.Now()
			handler, _ := failingFor(time.Millisecond, c.err)

			_, err := b.Middleware.Middleware(handler)(order("1"))

			require.NoError(t, err)
			require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Processed}, b.outcomes())
			require.Equal(t, c.wait, time.Since(began).Truncate(time.Second))
		})
	}
	for name, deadline := range map[string]time.Duration{"EndsWithTheHold": time.Hour, "EndsWithTheContext": time.Minute} {
		inBubble(t, name, func(t *testing.T) {
			b, began := setup(t, subscriber), time.Now()
			handler, runs := failingFor(time.Hour, after(time.Hour))
			ctx, cancel := context.WithTimeout(t.Context(), deadline)
			defer cancel()
			msg := message.NewMessageWithContext(ctx, "1", nil)

			go func() { _, _ = b.Middleware.Middleware(handler)(msg) }()
			synctest.Wait()

			require.Equal(t, []idempotency.Outcome{idempotency.Retried}, b.outcomes())
			require.Equal(t, []string{"error: messages wait for an unavailable service: 503 from the carrier"}, b.logs.All())
			<-msg.Nacked()
			require.Equal(t, min(deadline, 15*time.Minute), time.Since(began).Truncate(time.Second))
			require.EqualValues(t, 1, runs.Load())
		})
	}
}

func TestUnavailableInASecondHandler(t *testing.T) {
	t.Parallel()
	inBubble(t, "MakesItsCallerWait", func(t *testing.T) {
		b := setup(t, subscriber)
		inner, _ := failingFor(time.Hour, idempotency.Unavailable(errCarrier))
		outer := writeThen(func(msg *message.Message) ([]*message.Message, error) {
			return b.Middleware.Middleware(inner)(message.NewMessageWithContext(msg.Context(), "2", nil))
		})
		msg := order("1")

		_, err := b.Middleware.Middleware(outer)(msg)

		require.NoError(t, err)
		require.Empty(t, b.store.Effects())
		require.False(t, msg.Ack(), "the broker did not get the message back")
	})
	inBubble(t, "DoesNotWaitInsideItsCallersTransaction", func(t *testing.T) {
		b := setup(t, subscriber)
		inner, _ := failingFor(time.Second, idempotency.Unavailable(errCarrier))
		var innerErrors []error
		outer := func(msg *message.Message) ([]*message.Message, error) {
			_, err := b.Middleware.Middleware(inner)(message.NewMessageWithContext(msg.Context(), "2", nil))
			innerErrors = append(innerErrors, err)
			return nil, err
		}

		_, err := b.Middleware.Middleware(outer)(order("1"))

		require.NoError(t, err)
		require.ErrorIs(t, innerErrors[0], errCarrier, "the caller must get the error, so that it can roll back")
		require.Len(t, b.store.Effects(), 1)
	})
	inBubble(t, "IsHeldIfABrokerPassedOnTheContext", func(t *testing.T) {
		b, r, dead := setup(t), newRouter(t), &topic{}
		r.channel = gochannel.NewGoChannel(gochannel.Config{PreserveContext: true, BlockPublishUntilSubscriberAck: true}, nil)
		poison, err := middleware.PoisonQueue(dead, "dead")
		require.NoError(t, err)
		r.AddMiddleware(poison)
		b.Install(r.Router)
		second, _ := failingFor(time.Second, idempotency.Unavailable(errCarrier))
		r.addConsumer("printing", "labels", second)
		r.addConsumer("shipping", "orders", func(msg *message.Message) ([]*message.Message, error) {
			return nil, r.channel.Publish("labels", message.NewMessageWithContext(msg.Context(), "2", nil))
		})
		r.start(t)

		r.publish(t, "orders", order("1"))

		require.Empty(t, dead.messages)
		require.Len(t, b.store.Effects(), 1)
	})
}

func TestManyFailuresInARowPointToTheMarks(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithRetries(0))
		hintsAfter := func(prefix string, events int, err error) int {
			handler, _ := failingFor(time.Hour, err)
			for i := range events {
				_, _ = b.Middleware.Middleware(handler)(order(prefix + strconv.Itoa(i)))
			}
			return strings.Count(strings.Join(b.logs.All(), "\n"), "idempotency.Unavailable(err)")
		}

		require.Zero(t, hintsAfter("marked", 20, idempotency.Permanent(errPaper)))
		require.Zero(t, hintsAfter("redelivered", 9, errPaper))
		require.Zero(t, hintsAfter("redelivered", 9, errPaper))
		require.Zero(t, hintsAfter("healthy", 1, nil))
		require.Zero(t, hintsAfter("few", 9, errCarrier))
		require.Equal(t, 1, hintsAfter("many", 30, errCarrier))
		require.Len(t, b.logs.With("many events fail in a row", errCarrier.Error()), 1)
	})
}
