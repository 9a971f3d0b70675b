package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// selfWaitStore says after some looks that a handler waits for itself.
type selfWaitStore struct {
	*idempotencytest.MemStore
	looks, healthy int
}

type selfWaitTx struct {
	idempotency.Tx
	store *selfWaitStore
}

func (s *selfWaitStore) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	tx, record, err := s.MemStore.Claim(ctx, c)
	if tx != nil {
		tx = selfWaitTx{tx, s}
	}
	return tx, record, err
}

func (tx selfWaitTx) Unwrap() idempotency.Tx { return tx.Tx }

func (tx selfWaitTx) SelfWait(context.Context) error {
	if tx.store.looks++; tx.store.looks > tx.store.healthy {
		return errors.New("waits for a lock")
	}
	return nil
}

func TestSelfWait(t *testing.T) {
	t.Parallel()
	handle := func(t *testing.T, store *selfWaitStore, takes time.Duration) []string {
		t.Helper()
		logs := &logtest.Log{}
		synctest.Test(t, func(t *testing.T) {
			idem, err := idempotency.New(store, subscriber, idempotency.WithLogger(logs.Brief()))
			require.NoError(t, err)
			_, err = idem.Middleware(taking(takes))(order("1"))
			require.NoError(t, err)
		})
		return logs.All()
	}

	t.Run("IsLoggedOnce", func(t *testing.T) {
		t.Parallel()
		store := &selfWaitStore{MemStore: idempotencytest.NewMemStore(), healthy: 2}
		require.Equal(t, []string{"error: handler waits for itself; either it needs a lock that its own transaction is holding, or the connection pool is exhausted: waits for a lock"}, handle(t, store, time.Minute))
		require.Equal(t, 3, store.looks)
	})

	t.Run("IsNotLookedForInQuickHandlers", func(t *testing.T) {
		t.Parallel()
		store := &selfWaitStore{MemStore: idempotencytest.NewMemStore()}
		require.Empty(t, handle(t, store, time.Second))
		require.Zero(t, store.looks)
	})
}

// The middleware logs once why an event makes no progress.
func TestNoProgress(t *testing.T) {
	t.Parallel()

	inBubble(t, "IsLoggedForAClaimThatAnotherDeliveryHolds", func(t *testing.T) {
		b, began := setup(t, subscriber), time.Now()
		held, _, err := b.store.Claim(t.Context(), idempotency.Claim{SubscriberID: "shipping", EventID: "1"})
		require.NoError(t, err)
		time.AfterFunc(time.Hour, func() { _ = held.Rollback(t.Context()) })

		_, err = b.Middleware.Middleware(createLabel)(order("1"))

		require.NoError(t, err)
		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Processed}, b.outcomes())
		require.Equal(t, began, b.observed()[0].ReceivedAt)
		require.Equal(t, []string{
			"error: messages wait for another delivery of the same event, or for a connection: the wait has lasted more than 1m0s",
			"info: no message waits for another delivery of the same event, or for a connection any longer",
		}, b.logs.All())
	})

	inBubble(t, "IsLoggedForEachHandlerThatHangs", func(t *testing.T) {
		b := setup(t, idempotency.WithSubscriberPrefix("shop."))
		r := newRouter(t)
		b.Install(r.Router)
		r.addConsumer("shipping", "orders", taking(10*time.Minute))
		r.addConsumer("billing", "payments", taking(10*time.Minute))
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(5 * time.Minute)
		r.publish(t, "payments", order("2"))
		wait(10 * time.Minute)

		require.Equal(t, []string{
			`error: messages wait for their handler "shop.shipping": the wait has lasted more than 1m0s`,
			`error: messages wait for their handler "shop.billing": the wait has lasted more than 1m0s`,
			`info: no message waits for their handler "shop.shipping" any longer`,
			`info: no message waits for their handler "shop.billing" any longer`,
		}, b.logs.All())
	})

	// The broker does not end the message's context, or another instance has it.
	inBubble(t, "IsLoggedForAnEventThatArrivesAgainWhileItsHandlerRuns", func(t *testing.T) {
		b := setup(t, subscriber)
		errs := make(chan error)
		handle := b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) {
			<-time.After(10 * time.Second)
			return nil, nil
		}))
		for n := range 3 {
			time.AfterFunc(time.Duration(n)*3*time.Second, func() {
				_, err := handle(order("1"))
				errs <- err
			})
		}
		for range 3 {
			require.NoError(t, <-errs)
		}

		require.Equal(t, []string{"label for 1"}, b.store.Effects())
		require.Len(t, b.logs.All(), 1)
		require.Contains(t, b.logs.All()[0], "info: event arrived again while its handler was running")
		require.Contains(t, b.logs.All()[0], "MaxIdleTime in watermill-redisstream")
	})

	inBubble(t, "IsLoggedForAnEventThatTheHandlerNacksEachTime", func(t *testing.T) {
		b := setup(t, subscriber)
		for range 100 {
			_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				msg.Nack()
				return nil, nil
			})(order("1"))
			require.NoError(t, err)
			wait(time.Minute)
		}

		require.Equal(t, []string{"error: event goes back to the broker each time it's delivered, and never completes: the handler nacked the message"}, b.logs.All())
	})

	inBubble(t, "IsLoggedWithEachReason", func(t *testing.T) {
		b, began := setup(t, subscriber), time.Now()
		b.store.claim = func(context.Context, idempotency.Claim) error {
			switch since := time.Since(began); {
			case since == 0:
				<-time.After(2 * time.Minute)
				return errDown
			case since < 10*time.Minute:
				return errDown
			}
			return nil
		}

		_, err := b.Middleware.Middleware(createLabel)(order("1"))

		require.NoError(t, err)
		require.Len(t, b.logs.All(), 4)
		require.Equal(t, "error: messages wait for the database or another service: database is down", b.logs.All()[1])
	})

	// A broker with a short deadline gets the message back before the outage is over.
	inBubble(t, "IsLoggedOncePerOutage", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithMaxHold(20*time.Second))
		b.store.claim = func(context.Context, idempotency.Claim) error { return errDown }
		for range 20 {
			_, err := b.Middleware.Middleware(createLabel)(order("1"))
			require.NoError(t, err)
		}
		b.store.claim = nil

		_, err := b.Middleware.Middleware(createLabel)(order("1"))

		require.NoError(t, err)
		require.Equal(t, []string{
			"error: messages wait for the database or another service: database is down",
			"info: no message waits for the database or another service any longer",
		}, b.logs.All())
	})
}

func TestLongErrors(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, cause := setup(t, subscriber, idempotency.WithRetries(0)), errors.New(strings.Repeat("é", 100_000)+" out of paper")

		_, err := b.Middleware.Middleware(func(*message.Message) ([]*message.Message, error) { return nil, cause })(order("1"))

		require.ErrorIs(t, err, cause)
		require.LessOrEqual(t, len(err.Error()), 1000, "a dead-letter queue must be able to publish it")
		require.True(t, utf8.ValidString(err.Error()))
		require.Contains(t, err.Error(), "out of paper")
		require.Regexp(t, `éé \.\.\. \(shortened for the log\) \.\.\. é+ out of paper`, b.logs.All()[0])
	})
}

// Users who do not call Install may put middleware.Retry inside.
func TestInnerRetry(t *testing.T) {
	t.Parallel()
	retry := middleware.Retry{MaxRetries: 3, InitialInterval: time.Millisecond}

	for _, retries := range []int{0, 3} {
		inBubble(t, fmt.Sprintf("CommitsOneRun/WithRetries=%d", retries), func(t *testing.T) {
			b, runs := setup(t, subscriber, idempotency.WithRetries(retries)), 0

			_, err := b.Middleware.Middleware(retry.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				tx, err := idempotency.TxFromContext[*idempotencytest.MemTx](msg.Context())
				require.NoError(t, err)
				require.NoError(t, tx.Write(fmt.Sprint("run ", runs)))
				if runs++; runs == 1 {
					return nil, errPaper
				}
				return nil, nil
			}))(order("1"))

			require.NoError(t, err)
			require.Equal(t, []string{"run 2"}, b.store.Effects(), "neither the failed run nor the one that followed it in one transaction")
		})
	}

	inBubble(t, "MayBeThereTwice", func(t *testing.T) {
		b := setup(t, subscriber)

		_, err := b.Middleware.Middleware(retry.Middleware(retry.Middleware(createLabel)))(order("1"))

		require.NoError(t, err)
		require.Equal(t, []idempotency.Outcome{idempotency.Processed}, b.outcomes())
	})
}

// taking makes a handler that needs some time.
func taking(d time.Duration) message.HandlerFunc {
	return func(*message.Message) ([]*message.Message, error) {
		<-time.After(d)
		return nil, nil
	}
}

// sqlError is an error of a database with that SQLSTATE.
type sqlError string

func (e sqlError) Error() string    { return "SQLSTATE " + string(e) }
func (e sqlError) SQLState() string { return string(e) }

const (
	errDeadlock      sqlError = "40P01"
	errSerialization sqlError = "40001"
)

// After a deadlock, some attempts run one at a time.
func TestTurns(t *testing.T) {
	t.Parallel()
	setup := func(t *testing.T, first sqlError) *bundle {
		t.Helper()
		b := setup(t, subscriber)
		b.store.claim = func(context.Context, idempotency.Claim) error {
			b.store.claim = nil
			return first
		}
		_, err := b.Middleware.Middleware(createLabel)(order("deadlock"))
		require.NoError(t, err)
		return b
	}

	run := func(t *testing.T, after sqlError) (took time.Duration) {
		t.Helper()
		b, began := setup(t, after), time.Now()
		var handlers sync.WaitGroup
		for i := range 5 {
			handlers.Go(func() { _, _ = b.Middleware.Middleware(taking(time.Second))(order(fmt.Sprint(i))) })
		}
		handlers.Wait()
		return time.Since(began)
	}

	inBubble(t, "DoNotOverlap", func(t *testing.T) { require.Equal(t, 5*time.Second, run(t, errDeadlock)) })

	inBubble(t, "AreNotTakenAfterASerializationFailure", func(t *testing.T) { require.Equal(t, time.Second, run(t, errSerialization)) })

	inBubble(t, "EndIfAHandlerHangs", func(t *testing.T) {
		b, began := setup(t, errDeadlock), time.Now()
		go func() { _, _ = b.Middleware.Middleware(taking(time.Hour))(order("slow")) }()
		synctest.Wait()

		for i := range 100 {
			_, err := b.Middleware.Middleware(createLabel)(order(fmt.Sprint(i)))
			require.NoError(t, err)
		}

		require.Less(t, time.Since(began), time.Minute)
		wait(time.Hour)
	})

	inBubble(t, "AreNotTakenInsideOfAHandler", func(t *testing.T) {
		b, began := setup(t, errDeadlock), time.Now()
		_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			inner := order("inner")
			inner.SetContext(msg.Context())
			return b.Middleware.Middleware(createLabel)(inner)
		})(order("outer"))

		require.NoError(t, err)
		require.Len(t, b.store.Effects(), 2)
		require.Zero(t, time.Since(began))
	})
}
