package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

// writer is an interface that the transaction satisfies, such as sqlc's DBTX.
type writer interface{ Write(effect string) error }

// runHandler runs fn as a handler of event 1.
func runHandler(t *testing.T, b *bundle, fn func(ctx context.Context)) error {
	t.Helper()
	_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		fn(msg.Context())
		return nil, nil
	})(order("1"))
	return err
}

func TestTxFromContext(t *testing.T) {
	t.Parallel()

	inBubble(t, "ReturnsTheTransactionByTypeAndByInterface", func(t *testing.T) {
		err := runHandler(t, setup(t, subscriber), func(ctx context.Context) {
			byType, err := idempotency.TxFromContext[*idempotencytest.MemTx](ctx)
			require.NoError(t, err)
			byInterface, err := idempotency.TxFromContext[writer](ctx)
			require.NoError(t, err)
			require.Same(t, byType, byInterface)
		})
		require.NoError(t, err)
	})

	inBubble(t, "NamesTheTypeThatThereIs", func(t *testing.T) {
		err := runHandler(t, setup(t, subscriber), func(ctx context.Context) {
			_, err := idempotency.TxFromContext[fmt.Stringer](ctx)
			require.ErrorIs(t, err, idempotency.ErrNoTx)
			require.EqualError(t, err, "idempotency: no transaction in context of type fmt.Stringer; this store's transactions have type *idempotencytest.MemTx")
		})
		require.NoError(t, err)
	})

	t.Run("FailsWithoutTheMiddleware", func(t *testing.T) {
		t.Parallel()
		ctx := t.Context()

		_, err := idempotency.TxFromContext[writer](ctx)

		require.ErrorIs(t, err, idempotency.ErrNoTx)
		require.ErrorContains(t, err, "install the middleware on this handler")
		require.ErrorIs(t, idempotency.MarkRollback(ctx, errPaper), idempotency.ErrNoTx)
		require.ErrorIs(t, idempotency.AfterCommit(ctx, func(context.Context) error { return nil }), idempotency.ErrNoTx)
		_, isInHandler := idempotency.KeyFromContext(ctx)
		require.False(t, isInHandler)
		_, err = createLabel(order("1"))
		require.ErrorIs(t, err, idempotency.ErrNoTx)
		err = idempotency.ConsumerHandler(func(context.Context, writer, *message.Message) error { return nil })(order("1"))
		require.ErrorIs(t, err, idempotency.ErrNoTx)
	})

	inBubble(t, "FailsAfterTheHandlerHasReturned", func(t *testing.T) {
		var kept context.Context
		require.NoError(t, runHandler(t, setup(t, subscriber), func(ctx context.Context) { kept = ctx })) //nolint:fatcontext // a handler that keeps it

		_, err := idempotency.TxFromContext[writer](kept)

		require.ErrorIs(t, err, idempotency.ErrTxEnded)
		require.ErrorIs(t, idempotency.MarkRollback(kept, errPaper), idempotency.ErrTxEnded)
		require.ErrorIs(t, idempotency.AfterCommit(kept, func(context.Context) error { return nil }), idempotency.ErrTxEnded)
	})
}

func TestKeyFromContext(t *testing.T) {
	t.Parallel()
	err := runHandler(t, setup(t, subscriber), func(ctx context.Context) {
		key, ok := idempotency.KeyFromContext(ctx)
		require.True(t, ok)
		require.Equal(t, "shipping/1", key.String())
	})
	require.NoError(t, err)
}

func TestHandler(t *testing.T) {
	t.Parallel()
	twice := func(next message.HandlerFunc) message.HandlerFunc { // as an inner middleware.Retry does
		return func(msg *message.Message) ([]*message.Message, error) {
			if produced, err := next(msg); err == nil {
				return produced, nil
			}
			return next(msg)
		}
	}

	inBubble(t, "RunsOnlyOnceInATransaction", func(t *testing.T) {
		b := setup(t, subscriber)
		calls := 0

		_, err := b.Middleware.Middleware(twice(writeThen(func(*message.Message) ([]*message.Message, error) {
			if calls++; calls == 1 {
				return nil, errPaper
			}
			return nil, nil
		})))(order("1"))

		require.NoError(t, err)
		require.Equal(t, []string{"label for 1"}, b.store.Effects(), "not those of the failed run")
		require.ErrorContains(t, b.observed()[0].Err, "the handler ran twice in one transaction")
	})

	inBubble(t, "MayRunForSeveralMessagesInATransaction", func(t *testing.T) {
		b := setup(t, subscriber)

		_, err := b.Middleware.Middleware(func(batch *message.Message) ([]*message.Message, error) {
			for id := range strings.FieldsSeq("a b") {
				msg := order(id)
				msg.SetContext(batch.Context())
				if _, err := createLabel(msg); err != nil {
					return nil, err
				}
			}
			return nil, nil
		})(order("batch"))

		require.NoError(t, err)
		require.Equal(t, []string{"label for a", "label for b"}, b.store.Effects())
	})
}

func TestMarkRollback(t *testing.T) {
	t.Parallel()

	inBubble(t, "WinsOverAHiddenError", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithRetries(0))

		produced, err := b.Middleware.Middleware(writeThen(func(msg *message.Message) ([]*message.Message, error) {
			require.NoError(t, idempotency.MarkRollback(msg.Context(), errPaper))
			require.NoError(t, idempotency.MarkRollback(msg.Context(), errDown)) // the first one counts
			return []*message.Message{label("1")}, nil                           // as AckCommandHandlingErrors does
		}))(order("1"))

		require.ErrorIs(t, err, idempotency.ErrRolledBack)
		require.ErrorIs(t, err, errPaper)
		require.NotErrorIs(t, err, errDown)
		require.Nil(t, produced)
		require.Empty(t, b.store.Effects())
	})

	inBubble(t, "JoinsTheHandlersError", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithRetries(0))

		_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			require.NoError(t, idempotency.MarkRollback(msg.Context(), nil))
			return nil, errPaper
		})(order("1"))

		require.ErrorIs(t, err, idempotency.ErrRolledBack)
		require.ErrorIs(t, err, errPaper)
		require.ErrorContains(t, err, "without a cause")
	})
}

func TestAfterCommit(t *testing.T) {
	t.Parallel()

	inBubble(t, "RunsAllFunctionsWhateverTheyReturn", func(t *testing.T) {
		b := setup(t, subscriber)
		var ran []string
		hook := func(name string, fn func() error) func(context.Context) error {
			return func(ctx context.Context) error {
				require.Len(t, b.store.Effects(), 1)
				require.NoError(t, ctx.Err())
				ran = append(ran, name)
				return fn()
			}
		}

		_, err := b.Middleware.Middleware(writeThen(func(msg *message.Message) ([]*message.Message, error) {
			ctx := msg.Context()
			require.NoError(t, idempotency.AfterCommit(ctx, hook("1", func() error { panic("boom") })))
			require.NoError(t, idempotency.AfterCommit(ctx, hook("2", func() error { return errPaper })))
			require.NoError(t, idempotency.AfterCommit(ctx, hook("3", func() error { return nil })))
			require.ErrorContains(t, idempotency.AfterCommit(ctx, nil), "the callback must not be nil")
			return nil, nil
		}))(order("1"))

		require.NoError(t, err)
		require.Equal(t, []string{"1", "2", "3"}, ran)
		require.Len(t, b.logs.All(), 2)
	})

	inBubble(t, "RunsOnceIfAnotherInstanceProcessedTheEventAfterALostCommit", func(t *testing.T) {
		b, runs := setup(t, subscriber), 0
		handler := createLabelThen(func(ctx context.Context) error {
			return idempotency.AfterCommit(ctx, func(context.Context) error { runs++; return nil })
		})
		another, err := idempotency.New(b.store.MemStore, subscriber)
		require.NoError(t, err)
		processElsewhere := another.Middleware(handler)
		b.store.commit = func(context.Context) error {
			b.store.claim = func(context.Context, idempotency.Claim) error {
				b.store.claim = nil
				_, err := processElsewhere(order("1"))
				return err
			}
			return errors.New("unexpected EOF")
		}

		_, err = b.Middleware.Middleware(handler)(order("1"))

		require.NoError(t, err)
		require.Equal(t, 1, runs)
		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Duplicate}, b.outcomes())
	})

	inBubble(t, "DoesNotRunAfterAFailedCommit", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithRetries(0))
		b.store.commit = func(context.Context) error { return fmt.Errorf("%w: deferred constraint", idempotency.ErrRolledBack) }

		_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			return nil, idempotency.AfterCommit(msg.Context(), func(context.Context) error { t.Error("must not run"); return nil })
		})(order("1"))

		require.ErrorIs(t, err, idempotency.ErrRolledBack)
	})
}

// createLabelThen writes an effect and calls fn.
func createLabelThen(fn func(ctx context.Context) error) message.HandlerFunc {
	return writeThen(func(msg *message.Message) ([]*message.Message, error) { return nil, fn(msg.Context()) })
}
