package idempotency_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// The middleware holds a message as long as the database is at fault.
func TestHold(t *testing.T) {
	t.Parallel()

	for _, step := range []string{"claim", "handler", "commit"} {
		inBubble(t, "TriesAgainUntilTheDatabaseRecovers/"+step, func(t *testing.T) {
			b := setup(t, subscriber, idempotency.WithRetries(0))
			recovery := time.Now().Add(3 * time.Minute)
			fail := func(at string) error {
				if at == step && time.Now().Before(recovery) {
					return fmt.Errorf("%w: %w", idempotency.ErrRolledBack, errDown)
				}
				return nil
			}
			b.store.claim = func(context.Context, idempotency.Claim) error { return fail("claim") }
			b.store.commit = func(context.Context) error { return fail("commit") }
			msg := order("1")

			produced, err := b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) {
				return []*message.Message{label("1")}, fail("handler")
			}))(msg)

			require.NoError(t, err)
			require.Len(t, produced, 1)
			require.WithinRange(t, time.Now(), recovery, recovery.Add(5*time.Second))
			require.Equal(t, []string{"label for 1"}, b.store.Effects())
			require.Equal(t, []string{
				"error: messages wait for the database or another service: transaction was rolled back: database is down",
				"info: no message waits for the database or another service any longer",
			}, b.logs.All())
			results := b.observed()
			require.Equal(t, len(results), results[len(results)-1].Attempt)
			require.Less(t, len(results), 80, "the pause grows")
			require.ErrorIs(t, results[0].Err, errDown)
		})
	}

	inBubble(t, "ReturnsTheMessageToTheBrokerAfterFifteenMinutes", func(t *testing.T) {
		b := setup(t, subscriber)
		b.store.claim = func(context.Context, idempotency.Claim) error { return errDown }
		msg, began := order("1"), time.Now()

		produced, err := b.Middleware.Middleware(createLabel)(msg)

		require.NoError(t, err, "a dead-letter queue would take it")
		require.Nil(t, produced)
		require.False(t, msg.Ack(), "it is nacked")
		require.InDelta(t, 15*time.Minute, time.Since(began), float64(6*time.Second))
		results := b.observed()
		require.Equal(t, idempotency.Returned, results[len(results)-1].Outcome)
	})

	for name, fault := range map[string]error{"Database": errDown, "Handler": errPaper, "Mistake": idempotency.ErrNoTx} {
		inBubble(t, "ReturnsTheMessageToTheBrokerWhenTheRouterCloses/"+name, func(t *testing.T) {
			b := setup(t, subscriber)
			ctx, cancel := context.WithCancel(t.Context())
			msg := order("1")
			msg.SetContext(ctx)
			time.AfterFunc(200*time.Millisecond, cancel)
			began := time.Now()

			_, err := b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) { return nil, fault }))(msg)

			require.NoError(t, err)
			require.False(t, msg.Ack(), "it is nacked")
			require.Less(t, time.Since(began), time.Second)
			require.Empty(t, b.store.Effects())
			require.Equal(t, name == "Mistake", strings.Contains(strings.Join(b.logs.All(), "\n"), "error"), "only a mistake is worth a line at once")
		})
	}

	inBubble(t, "BlamesTheHandlerForUnclearErrorsAfterAMinute", func(t *testing.T) {
		b := setup(t, subscriber)
		began := time.Now()
		outage := 10 * time.Minute

		_, err := b.Middleware.Middleware(func(*message.Message) ([]*message.Message, error) {
			if time.Since(began) < outage {
				return nil, errDown
			}
			return nil, errSlow
		})(order("1"))

		require.Same(t, errSlow, err)
		require.InDelta(t, outage+time.Minute, time.Since(began), float64(15*time.Second), "an outage before it does not count")
	})

	inBubble(t, "HoldsAllMessagesWhileTheSetupIsWrong", func(t *testing.T) {
		b := setup(t, subscriber)
		handle := b.Middleware.Middleware(idempotency.Handler(func(_ context.Context, _ fmt.Stringer, _ *message.Message) ([]*message.Message, error) {
			return nil, nil
		}))
		messages := []*message.Message{order("1"), order("2"), order("3")}
		for _, msg := range messages {
			go func() { _, _ = handle(msg) }()
		}

		wait(20 * time.Minute)

		for _, msg := range messages {
			require.False(t, msg.Ack(), "it is nacked")
		}
		require.Equal(t, []string{
			"error: messages wait for a correct setup: no transaction in context of type fmt.Stringer; this store's transactions have type *idempotencytest.MemTx",
		}, b.logs.All())
	})

	inBubble(t, "HoldsMessagesWithoutASubscriberID", func(t *testing.T) {
		b, msg := setup(t, idempotency.WithMaxHold(time.Minute)), order("1")

		_, err := b.Middleware.Middleware(createLabel)(msg)

		require.NoError(t, err)
		require.False(t, msg.Ack(), "it is nacked")
		require.Equal(t, "error: messages wait for a correct setup: wrong setup: the handler has no subscriber ID because it's running without a router; set the ID with WithSubscriberID", b.logs.All()[0])
	})

	inBubble(t, "LogsAMistakeDuringAnOutage", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithMaxHold(time.Minute))
		for eventID, fault := range map[string]error{"1": errDown, "2": idempotency.ErrSetup} {
			go func() {
				_, _ = b.Middleware.Middleware(func(*message.Message) ([]*message.Message, error) { return nil, fault })(order(eventID))
			}()
		}

		wait(2 * time.Minute)
		require.Len(t, b.logs.All(), 2)
		_, err := b.Middleware.Middleware(createLabel)(order("3"))

		require.NoError(t, err)
		require.Len(t, b.logs.All(), 4)
	})
}

func TestHandlerErrors(t *testing.T) {
	t.Parallel()

	inBubble(t, "AreRetriedThreeTimes", func(t *testing.T) {
		b := setup(t, subscriber)
		began, calls := time.Now(), 0

		_, err := b.Middleware.Middleware(func(*message.Message) ([]*message.Message, error) {
			calls++
			return nil, errPaper
		})(order("1"))

		require.Same(t, errPaper, err)
		require.Equal(t, 4, calls)
		require.WithinRange(t, time.Now(), began.Add(350*time.Millisecond), began.Add(700*time.Millisecond))
		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Retried, idempotency.Retried, idempotency.Failed}, b.outcomes())
		require.Equal(t, []string{
			"info: handler failed; retrying", "info: handler failed; retrying", "info: handler failed; retrying",
			"error: event failed; a dead-letter queue takes it if you have one, and otherwise the broker will redeliver it: " + errPaper.Error(),
		}, b.logs.All())
	})

	inBubble(t, "AreReturnedAtTheDeadlineOfTheMessage", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithRetries(1000))
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		msg := order("1")
		msg.SetContext(ctx)

		_, err := b.Middleware.Middleware(func(*message.Message) ([]*message.Message, error) { return nil, errPaper })(msg)

		require.Same(t, errPaper, err)
		require.ErrorIs(t, ctx.Err(), context.DeadlineExceeded)
	})
}

func TestRefusedMessages(t *testing.T) {
	t.Parallel()
	refuse := func(t *testing.T, b *bundle, msg *message.Message) time.Duration {
		t.Helper()
		began := time.Now()
		_, err := b.Middleware.Middleware(createLabel)(msg)
		require.ErrorIs(t, err, idempotency.ErrMissingKey)
		return time.Since(began)
	}

	inBubble(t, "DoNotSpinWithoutADeadLetterQueue", func(t *testing.T) {
		b := setup(t, subscriber)
		var took []time.Duration

		for range 10 {
			msg := message.NewMessage("", nil)
			took = append(took, refuse(t, b, msg))
			msg.Nack()
		}

		require.Zero(t, took[0])
		require.WithinRange(t, time.Time{}.Add(took[1]), time.Time{}.Add(50*time.Millisecond), time.Time{}.Add(100*time.Millisecond))
		require.Greater(t, took[9], 2*time.Second)
		require.LessOrEqual(t, took[9], 5*time.Second)
	})

	inBubble(t, "AreNotDelayedBeforeADeadLetterQueue", func(t *testing.T) {
		b := setup(t, subscriber)

		for range 1000 {
			msg := message.NewMessage("", nil)
			require.Zero(t, refuse(t, b, msg))
			msg.Ack()
		}
	})

	inBubble(t, "HaveMetadataThatAPoisonQueueCanWrite", func(t *testing.T) {
		msg := &message.Message{}

		refuse(t, setup(t, subscriber), msg)

		require.NotNil(t, msg.Metadata)
	})
}

func TestObserver(t *testing.T) {
	t.Parallel()

	inBubble(t, "CannotFailAMessage", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithObservers(func(context.Context, idempotency.Result) { panic("observer") }))

		_, err := b.Middleware.Middleware(createLabel)(order("1"))

		require.NoError(t, err)
		require.Equal(t, []string{"label for 1"}, b.store.Effects())
		require.Contains(t, b.logs.All()[0], "error: observer failed; the message is not affected: panic: observer")
	})

	t.Run("GetsOutcomesWithNames", func(t *testing.T) {
		t.Parallel()
		for outcome, want := range map[idempotency.Outcome]string{
			idempotency.Processed: "processed", idempotency.Duplicate: "duplicate", idempotency.Retried: "retried",
			idempotency.Returned: "returned", idempotency.Failed: "failed", idempotency.Refused: "refused",
			idempotency.Conflict: "conflict", 0: "Outcome(0)", 99: "Outcome(99)",
		} {
			require.Equal(t, want, outcome.String())
		}
		for fault, want := range map[idempotency.Fault]string{
			idempotency.FaultHandler: "handler", idempotency.FaultDatabase: "database", idempotency.FaultUnclear: "unclear", 9: "Fault(9)",
		} {
			require.Equal(t, want, fault.String())
		}
	})
}
