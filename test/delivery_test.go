package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

func TestDelivery(t *testing.T) {
	t.Parallel()

	// This one runs in real time, because in simulated time no step has a duration.
	t.Run("SkipsTheHandlerOfADuplicate", func(t *testing.T) {
		t.Parallel()
		b := setup(t, subscriber)
		handle := b.Middleware.Middleware(createLabel)

		for range 3 {
			produced, err := handle(order("1"))
			require.NoError(t, err)
			require.Empty(t, produced)
		}

		require.Equal(t, []string{"label for 1"}, b.store.Effects())
		require.Equal(t, []idempotency.Outcome{idempotency.Processed, idempotency.Duplicate, idempotency.Duplicate}, b.outcomes())
		first, second := b.observed()[0], b.observed()[1]
		require.Equal(t, idempotency.Key{SubscriberID: "shipping", EventID: "1"}, first.Key)
		require.Equal(t, 1, first.Attempt)
		require.Positive(t, first.ClaimDuration)
		require.Positive(t, first.HandlerDuration)
		require.Positive(t, first.CommitDuration)
		require.WithinDuration(t, time.Now(), second.ClaimedAt, time.Minute)
		require.Empty(t, b.logs.All())
	})

	inBubble(t, "RollsBackWhatAFailedHandlerWrote", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithRetries(0))
		handle := b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) {
			return []*message.Message{label("1")}, errPaper
		}))

		for range 2 { // the second one is not a duplicate
			produced, err := handle(order("1"))
			require.Same(t, errPaper, err)
			require.Nil(t, produced)
		}

		require.Empty(t, b.store.Effects())
		require.Equal(t, []idempotency.Outcome{idempotency.Failed, idempotency.Failed}, b.outcomes())
	})

	inBubble(t, "NeverTakesAnAbortedTransactionForACommit", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithRetries(0))
		handle := b.Middleware.Middleware(idempotency.Handler(func(_ context.Context, tx *idempotencytest.MemTx, _ *message.Message) ([]*message.Message, error) {
			tx.Abort(errors.New("duplicate key")) // and the handler hides the error
			return nil, nil
		}))

		_, err := handle(order("1"))

		require.ErrorIs(t, err, idempotency.ErrRolledBack)
		require.ErrorContains(t, err, `idempotency: event "shipping/1": `)
		require.Equal(t, []idempotency.Outcome{idempotency.Failed}, b.outcomes())
	})

	for _, isApplied := range []bool{true, false} {
		inBubble(t, fmt.Sprintf("SettlesAnUnknownCommitByTheNextClaim/applied=%v", isApplied), func(t *testing.T) {
			b := setup(t, subscriber)
			lost := errors.New("unexpected EOF")
			if isApplied {
				b.store.FailCommit(lost)
			} else {
				b.store.commit = func(context.Context) error {
					b.store.commit = nil
					return lost
				}
			}
			hooks := 0
			handle := b.Middleware.Middleware(writeThen(func(msg *message.Message) ([]*message.Message, error) {
				err := idempotency.AfterCommit(msg.Context(), func(context.Context) error { hooks++; return nil })
				return []*message.Message{label("1")}, err
			}))

			produced, err := handle(order("1"))

			require.NoError(t, err)
			require.Len(t, produced, 1)
			require.Equal(t, 1, hooks)
			require.Equal(t, []string{"label for 1"}, b.store.Effects())
			require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Processed}, b.outcomes())
			require.ErrorIs(t, b.observed()[0].Err, lost)
		})
	}

	inBubble(t, "ReportsAHandlerThatEndsItsTransaction", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithRetries(1))
		b.store.commit = func(context.Context) error { return idempotency.ErrTxEnded }

		_, err := b.Middleware.Middleware(createLabel)(order("1"))

		require.ErrorIs(t, err, idempotency.ErrTxEnded)
		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Failed}, b.outcomes())
	})

	inBubble(t, "CommitsAHandlerThatFinishedAlthoughTheRouterCloses", func(t *testing.T) {
		b := setup(t, subscriber)
		ctx, cancel := context.WithCancel(t.Context())
		msg := order("1")
		msg.SetContext(ctx)

		_, err := b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) {
			cancel()
			return nil, nil
		}))(msg)

		require.NoError(t, err)
		require.Equal(t, []string{"label for 1"}, b.store.Effects())
	})

	inBubble(t, "GivesCommitAsMuchTimeAsItNeeds", func(t *testing.T) {
		b := setup(t, subscriber)
		b.store.commit = func(ctx context.Context) error {
			select {
			case <-time.After(time.Hour):
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		}

		_, err := b.Middleware.Middleware(createLabel)(order("1"))

		require.NoError(t, err)
		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Processed}, b.outcomes())
		require.Equal(t, []string{"error: messages wait for COMMIT: the wait has lasted more than 1m0s", "info: no message waits for COMMIT any longer"}, b.logs.All())
	})

	inBubble(t, "RestoresTheContextOfTheMessage", func(t *testing.T) {
		type contextKey struct{}
		for name, handler := range map[string]message.HandlerFunc{
			"processed": func(*message.Message) ([]*message.Message, error) { return nil, nil },
			"failed":    func(*message.Message) ([]*message.Message, error) { return nil, errPaper },
			"timeout": func(msg *message.Message) ([]*message.Message, error) {
				ctx, cancel := context.WithCancel(msg.Context()) // as an inner middleware.Timeout, which leaves it
				cancel()
				msg.SetContext(ctx)
				return nil, ctx.Err()
			},
		} {
			b := setup(t, subscriber, idempotency.WithRetries(1))
			msg := order("1")
			ctx := context.WithValue(t.Context(), contextKey{}, name)
			msg.SetContext(ctx)

			_, _ = b.Middleware.Middleware(handler)(msg)

			require.Equal(t, ctx, msg.Context(), name)
		}
	})

	inBubble(t, "GivesTheNextAttemptTheMessageAsItCame", func(t *testing.T) {
		b := setup(t, subscriber)
		msg := order("1")
		metadata, payload := msg.Metadata, msg.Payload
		var contexts []context.Context

		produced, err := b.Middleware.Middleware(writeThen(func(msg *message.Message) ([]*message.Message, error) {
			require.True(t, msg.Equals(order("1")))
			msg.UUID = "other"
			msg.Metadata.Set(idempotency.EventIDMetadata, "other")
			msg.Payload[0] = 'x'
			contexts = append(contexts, msg.Context())
			if len(contexts) == 1 {
				require.NoError(t, idempotency.AfterCommit(msg.Context(), func(context.Context) error { t.Error("of a failed attempt"); return nil }))
				return []*message.Message{label("1")}, errPaper
			}
			return nil, nil
		}))(msg)

		require.NoError(t, err)
		require.Empty(t, produced)
		require.Equal(t, []string{"label for 1"}, b.store.Effects())
		_, err = idempotency.TxFromContext[*idempotencytest.MemTx](contexts[0])
		require.ErrorIs(t, err, idempotency.ErrTxEnded)
		require.Equal(t, message.Metadata{idempotency.EventIDMetadata: "1"}, metadata, "the broker may deliver the same map and bytes again")
		require.JSONEq(t, `{"order":1}`, string(payload))
	})

	inBubble(t, "KeepsATombstone", func(t *testing.T) {
		b := setup(t, subscriber)
		msg := &message.Message{UUID: "1"} // no payload, no metadata, no channels
		calls := 0

		produced, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			require.Nil(t, msg.Payload)
			if calls++; calls == 1 {
				return nil, errPaper
			}
			return []*message.Message{{UUID: "2"}}, nil
		})(msg)

		require.NoError(t, err)
		require.Nil(t, msg.Payload)
		require.Nil(t, produced[0].Payload)
		again, err := b.Middleware.Middleware(createLabel)(&message.Message{UUID: "1"})
		require.NoError(t, err)
		require.Nil(t, again[0].Payload)
	})

	inBubble(t, "RollsBackAfterAPanic", func(t *testing.T) {
		b := setup(t, subscriber)
		calls := 0

		_, err := b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) {
			if calls++; calls < 3 {
				panic("boom")
			}
			return nil, nil
		}))(order("1"))

		require.NoError(t, err)
		require.Equal(t, []string{"label for 1"}, b.store.Effects())
		require.ErrorContains(t, b.observed()[0].Err, "panic: boom")
		require.ErrorContains(t, b.observed()[0].Err, "delivery_test.go", "the stack")
	})

	inBubble(t, "LeavesAPanicOfTheStoreToOuterMiddleware", func(t *testing.T) {
		b, msg := setup(t, subscriber), order("1")
		b.store.claim = func(context.Context, idempotency.Claim) error { panic("boom") }

		require.PanicsWithValue(t, "boom", func() { _, _ = b.Middleware.Middleware(createLabel)(msg) })

		require.True(t, msg.Ack(), "it was not nacked, so a dead-letter queue can take it")
	})

	inBubble(t, "ReturnsTheMessageToTheBrokerAfterGoexit", func(t *testing.T) {
		b := setup(t, subscriber)
		msg := order("1")
		done := make(chan struct{})

		go func() {
			defer close(done)
			_, _ = b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) {
				runtime.Goexit() // as t.FailNow does
				return nil, nil
			}))(msg)
		}()
		<-done

		<-msg.Nacked()
		require.Equal(t, []idempotency.Outcome{idempotency.Returned}, b.outcomes())
		_, err := b.Middleware.Middleware(createLabel)(order("1"))
		require.NoError(t, err)
		require.Equal(t, []string{"label for 1"}, b.store.Effects())
	})

	// Such as one that waits for another event. The redelivery would be a duplicate.
	for name, result := range map[string]error{"Success": nil, "Error": errPaper} {
		inBubble(t, "RollsBackIfTheHandlerNacks/"+name, func(t *testing.T) {
			b, msg, redelivered := setup(t, subscriber), order("1"), make(chan *message.Message, 1)
			go func() {
				<-msg.Nacked()
				redelivered <- msg.Copy() // as Kafka's subscriber does
			}()

			produced, err := b.Middleware.Middleware(writeThen(func(msg *message.Message) ([]*message.Message, error) {
				msg.Nack()
				return []*message.Message{label("1")}, result
			}))(msg)

			require.True(t, order("1").Equals(<-redelivered))
			require.NoError(t, err, "a dead-letter queue would take it")
			require.Empty(t, produced)
			require.Empty(t, b.store.Effects())
			require.Equal(t, []idempotency.Outcome{idempotency.Returned}, b.outcomes())
		})
	}

	inBubble(t, "RollsBackIfTheHandlerNacks/ACopy", func(t *testing.T) {
		b, r := setup(t, subscriber), newRouter(t)
		var runs atomic.Int32
		b.Install(r.Router)
		r.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) { return next(msg.CopyWithContext()) }
		})
		r.addConsumer("shipping", "orders", writeThen(func(msg *message.Message) ([]*message.Message, error) {
			if runs.Add(1) == 1 {
				msg.Nack()
			}
			return nil, nil
		}))
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(time.Minute)

		require.Equal(t, []idempotency.Outcome{idempotency.Returned, idempotency.Processed}, b.outcomes())
		require.Len(t, b.store.Effects(), 1)
	})

	inBubble(t, "LogsAnEarlyAck", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithRetries(0))
		var result error
		handle := middleware.InstantAck(b.Middleware.Middleware(func(*message.Message) ([]*message.Message, error) {
			return nil, result
		}))

		for range 2 {
			_, err := handle(order("1"))
			require.NoError(t, err)
		}
		result = errPaper
		_, err := handle(order("2"))

		require.Same(t, errPaper, err)
		require.Equal(t, []string{
			"error: message acked before its transaction committed; a crash or rollback would lose the event, so remove middleware.InstantAck and any other middleware that calls msg.Ack: message acked before its transaction committed",
			"error: event lost, because its message was acked before it was processed; remove middleware.InstantAck: out of paper",
		}, b.logs.All())
	})

	inBubble(t, "RunsTheHandlerOnceForTwoDeliveriesAtATime", func(t *testing.T) {
		b := setup(t, subscriber)
		begun, finish, done := make(chan struct{}, 2), make(chan struct{}), make(chan error, 2)
		handle := b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) {
			begun <- struct{}{}
			<-finish
			return nil, nil
		}))

		for range 2 {
			go func() {
				_, err := handle(order("1"))
				done <- err
			}()
		}
		<-begun
		close(finish)

		require.NoError(t, <-done)
		require.NoError(t, <-done)
		require.Equal(t, []string{"label for 1"}, b.store.Effects())
		require.ElementsMatch(t, []idempotency.Outcome{idempotency.Processed, idempotency.Duplicate}, b.outcomes())
	})
}

func TestDoubleInstallation(t *testing.T) {
	t.Parallel()
	pass := func(next message.HandlerFunc) message.HandlerFunc { return next }
	copying := func(next message.HandlerFunc) message.HandlerFunc { // such as a middleware that decrypts
		return func(msg *message.Message) ([]*message.Message, error) { return next(msg.CopyWithContext()) }
	}

	for name, test := range map[string]struct {
		between message.HandlerMiddleware
		options []idempotency.Option
	}{
		"SameMessage":     {pass, []idempotency.Option{subscriber}},
		"Copy":            {copying, []idempotency.Option{subscriber}},
		"OtherSubscriber": {pass, []idempotency.Option{idempotency.WithSubscriberID("other")}},
		"OtherKey":        {pass, []idempotency.Option{subscriber, idempotency.WithKey(idempotency.UUIDKey)}},
	} {
		inBubble(t, name, func(t *testing.T) {
			b := setup(t, subscriber)
			inner, err := idempotency.New(b.store, append(test.options, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(b.logs.Brief()))...)
			require.NoError(t, err)
			handle := b.Middleware.Middleware(test.between(inner.Middleware(createLabel)))

			for range 2 {
				_, err := handle(order("1"))
				require.NoError(t, err)
			}

			require.Equal(t, []string{"label for 1"}, b.store.Effects())
			require.Equal(t, []idempotency.Outcome{idempotency.Processed, idempotency.Duplicate}, b.outcomes())
			require.Equal(t, []string{"info: middleware installed twice on this handler; only the outer one takes effect"}, b.logs.All())
		})
	}

	inBubble(t, "NotIfAHandlerPassesOnAMessageOfItsOwn", func(t *testing.T) {
		b := setup(t, subscriber)
		inner := b.Middleware.Middleware(createLabel)

		_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			next := order("2")
			next.SetContext(msg.Context())
			return inner(next)
		})(order("1"))

		require.NoError(t, err)
		require.Equal(t, []string{"label for 2"}, b.store.Effects())
		require.Len(t, b.observed(), 2)
	})
}
