package postgres_test

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/wait"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// noTracer lets a test make the context of a handler without the middleware.
type noTracer struct{ handlerctx.Tracer }

func (noTracer) TxTaken(*handlerctx.Context) {}

func TestIgnoredErrors(t *testing.T) {
	t.Parallel()
	// careless returns a handler that never returns an error, and the log of its middleware.
	careless := func(t *testing.T, b backend, handler func(ctx context.Context, tx pgx.Tx)) (func(msg *message.Message) error, *logtest.Log) {
		t.Helper()
		log := &logtest.Log{}
		idem, err := idempotency.New(b.Store, idempotency.WithSubscriberID(t.Name()), idempotency.WithRetries(0), idempotency.WithLogger(log.Logger()))
		require.NoError(t, err)
		handle := idem.Middleware(idempotency.Handler(func(ctx context.Context, tx pgx.Tx, _ *message.Message) ([]*message.Message, error) {
			handler(ctx, tx)
			return nil, nil
		}))
		return func(msg *message.Message) error {
			_, err := handle(msg)
			return err
		}, log
	}

	t.Run("FailTheAttempt", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))
		var ignore func(ctx context.Context, tx pgx.Tx)
		deliver, _ := careless(t, b, func(ctx context.Context, tx pgx.Tx) {
			require.NoError(t, b.write(ctx, tx, "label"))
			ignore(ctx, tx)
		})
		for name, call := range map[string]func(ctx context.Context, tx pgx.Tx){
			"Query":   func(ctx context.Context, tx pgx.Tx) { _ = tx.QueryRow(ctx, "select 1/0") },
			"Prepare": func(ctx context.Context, tx pgx.Tx) { _, _ = tx.Prepare(ctx, "", "nonsense") },
			"SendBatch": func(ctx context.Context, tx pgx.Tx) {
				_ = tx.SendBatch(ctx, &pgx.Batch{QueuedQueries: []*pgx.QueuedQuery{{SQL: "select 1/0"}}})
			},
			"CopyFrom": func(ctx context.Context, tx pgx.Tx) {
				_, _ = tx.CopyFrom(ctx, pgx.Identifier{b.schema, "effect"}, []string{"name"}, pgx.CopyFromRows([][]any{{nil}}))
			},
			"LargeObjects": func(ctx context.Context, tx pgx.Tx) {
				objects := tx.LargeObjects()
				_ = objects.Unlink(ctx, 1)
			},
		} {
			ignore = call
			require.ErrorIs(t, deliver(message.NewMessage(name, nil)), idempotency.ErrRolledBack, name)
		}
		b.requireEffects(t, map[string]int{})
	})

	t.Run("BesideAFailedTransactionFailTheAttempt", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))
		deliver, _ := careless(t, b, func(ctx context.Context, tx pgx.Tx) {
			require.NoError(t, b.write(ctx, tx, "label"))
			_ = pgx.BeginFunc(ctx, b.DB(), func(tx pgx.Tx) error {
				_, err := tx.Exec(ctx, "select 1/0")
				_ = b.writeAll(ctx, b.DB())
				return err
			})
		})

		require.ErrorContains(t, deliver(message.NewMessage("1", nil)), "the handler went on without it")

		b.requireEffects(t, map[string]int{})
	})

	t.Run("OfABatchFailAllItsEvents", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))
		store, err := postgres.New(t.Context(), b.pool, postgres.WithSchema(b.schema), postgres.WithIsolation(pgx.ReadCommitted))
		require.NoError(t, err)
		ctx := t.Context()
		tx, _, err := store.ClaimBatch(ctx, []idempotency.Claim{claimOf("1"), claimOf("2")})
		require.NoError(t, err)

		_, _ = store.DB().BeginTx(&handlerctx.Context{Context: ctx, Tx: tx.Raw(), Tracer: noTracer{}}, pgx.TxOptions{IsoLevel: pgx.Serializable})
		require.ErrorContains(t, tx.Commit(ctx, nil), "raise the subscriber's level")

		for _, eventID := range []string{"1", "2"} {
			record, err := store.Lookup(ctx, claimOf(eventID).Key)
			require.NoError(t, err)
			require.Nil(t, record)
		}
	})

	// Without the library, the subscriber would drop the ack, and the redelivery would make the write.
	t.Run("OfAShutdownGiveTheMessageBack", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))
		running, shutDown := context.WithCancel(t.Context())
		defer shutDown()
		deliver, _ := careless(t, b, func(ctx context.Context, tx pgx.Tx) {
			shutDown()
			_ = b.write(ctx, tx, "label")
		})
		first := message.NewMessageWithContext(running, "1", nil)

		require.NoError(t, deliver(first))
		require.NoError(t, deliver(message.NewMessage("1", nil)))

		b.requireEffects(t, map[string]int{"label": 1})
		require.True(t, wait.IsClosed(first.Nacked()))
	})

	t.Run("OfTheHandlersOwnContextsLetTheEventCommit", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))
		deliver, log := careless(t, b, func(ctx context.Context, tx pgx.Tx) {
			expired, stop := context.WithDeadline(ctx, time.Time{})
			defer stop()
			cancelled, cancel := context.WithCancel(ctx)
			cancel()
			_, _, _ = b.write(expired, tx, "late"), b.write(cancelled, tx, "late"), b.write(ctx, tx, "label")
		})

		require.NoError(t, deliver(message.NewMessage("1", nil)))

		b.requireEffects(t, map[string]int{"label": 1})
		require.Empty(t, log.With("level=ERROR"))
	})

	t.Run("OfAKeptTransactionFailTheAttempt", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))
		var kept pgx.Tx
		deliver, log := careless(t, b, func(ctx context.Context, tx pgx.Tx) {
			if kept == nil {
				kept = tx
			}
			_ = b.write(ctx, kept, "label")
		})

		require.NoError(t, deliver(message.NewMessage("1", nil)))
		require.ErrorIs(t, deliver(message.NewMessage("2", nil)), idempotency.ErrTxEnded)
		_ = b.write(t.Context(), kept, "without the handler's context")

		b.requireEffects(t, map[string]int{"label": 1})
		require.Len(t, log.With("level=ERROR", "its handler had returned", "event_id=1"), 1)
	})
}
