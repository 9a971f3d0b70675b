package postgres_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// beginner is a subscriber whose last event began with a transaction, so that its next claim comes with a savepoint.
type beginner struct {
	backend
	idem *idempotency.Middleware
}

func openBeginner(t *testing.T, wire *pgtest.Wire) beginner {
	t.Helper()
	b := beginner{backend: open(t, wire.Config(t, 1))}
	var err error
	b.idem, err = idempotency.New(b.Store, idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	// The first event prepares the session.
	for range 2 {
		require.NoError(t, b.handle(func(ctx context.Context, _ pgx.Tx) error { return b.inTx(ctx, "select 1") }))
	}
	return b
}

func (b beginner) handle(handler func(ctx context.Context, tx pgx.Tx) error, produced ...*message.Message) error {
	_, err := b.idem.Middleware(idempotency.Handler(func(ctx context.Context, tx pgx.Tx, _ *message.Message) ([]*message.Message, error) {
		return produced, handler(ctx, tx)
	}))(message.NewMessage(rand.Text(), nil))
	return err
}

func (b beginner) inTx(ctx context.Context, statement string) error {
	return pgx.BeginFunc(ctx, b.DB(), func(tx pgx.Tx) error {
		_, err := tx.Exec(ctx, statement)
		return err
	})
}

// outsideOfSavepoints is a statement that fails inside a savepoint.
const outsideOfSavepoints = "select pg_export_snapshot()"

func TestSpareSavepoint(t *testing.T) {
	t.Parallel()

	t.Run("CoversAStatementThatCannotBePrepared", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})

		err := b.handle(func(ctx context.Context, tx pgx.Tx) error {
			require.Error(t, pgx.BeginFunc(ctx, b.DB(), func(tx pgx.Tx) error { return tx.QueryRow(ctx, "select $1 from missing", 1).Scan(nil) }))
			return b.write(ctx, tx, "label")
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{"label": 1})
	})

	t.Run("HoldsNoStatement", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})

		err := b.handle(func(ctx context.Context, tx pgx.Tx) error {
			_, err := tx.Exec(ctx, outsideOfSavepoints)
			require.NoError(t, err)
			require.NoError(t, b.inTx(ctx, "select 1"))
			_, err = tx.Exec(ctx, outsideOfSavepoints)
			return err
		})

		require.NoError(t, err)
	})

	t.Run("HoldsNoStatementOfTheDriversConnection", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})

		err := b.handle(func(ctx context.Context, tx pgx.Tx) error {
			conn := tx.Conn()
			_, err := conn.Exec(ctx, outsideOfSavepoints)
			require.NoError(t, err)
			require.NoError(t, b.inTx(ctx, "select 1"))
			_, err = conn.Exec(ctx, outsideOfSavepoints)
			return err
		})

		require.NoError(t, err)
	})

	t.Run("HoldsNoStatementOfTheConnectionOfRows", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})

		err := b.handle(func(ctx context.Context, _ pgx.Tx) error {
			var conn *pgx.Conn
			require.NoError(t, pgx.BeginFunc(ctx, b.DB(), func(tx pgx.Tx) error {
				rows, err := tx.Query(ctx, "select 1")
				rows.Close()
				conn = rows.Conn()
				return err
			}))
			_, err := conn.Exec(ctx, outsideOfSavepoints)
			return err
		})

		require.NoError(t, err)
	})

	t.Run("IsReleasedWithinTheTimeOfTheNextStatement", func(t *testing.T) {
		t.Parallel()
		wire := &pgtest.Wire{}
		b, errs := openBeginner(t, wire), make(chan error, 1)
		lose := sync.OnceFunc(wire.LoseNext)

		go func() {
			errs <- b.handle(func(ctx context.Context, tx pgx.Tx) error {
				ctx, cancel := context.WithTimeout(ctx, time.Second)
				defer cancel()
				lose()
				return b.write(ctx, tx, "label")
			})
		}()

		require.NoError(t, await.Receive(t, errs))
		b.requireEffects(t, map[string]int{"label": 1})
	})

	t.Run("IsNotTakenFromAnEarlierTransaction", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})

		err := b.handle(func(ctx context.Context, _ pgx.Tx) error {
			require.NoError(t, b.inTx(ctx, "insert into "+b.schema+".effect values ('label')"))
			require.Error(t, b.inTx(ctx, "select 1/0"))
			_, err := b.DB().Exec(ctx, outsideOfSavepoints)
			return err
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{"label": 1})
	})

	t.Run("LeavesLaterTransactionsOpen", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})

		err := b.handle(func(ctx context.Context, _ pgx.Tx) error {
			first, err := b.DB().Begin(ctx)
			require.NoError(t, err)
			second, err := b.DB().Begin(ctx)
			require.NoError(t, err)
			require.NoError(t, first.Commit(ctx))
			require.NoError(t, b.write(ctx, second, "undone"))
			return second.Rollback(ctx)
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{})
	})

	t.Run("EndsBeforePrepareFails", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})

		err := b.handle(func(ctx context.Context, tx pgx.Tx) error {
			savepoint, err := tx.Begin(ctx)
			require.NoError(t, err)
			require.NoError(t, b.inTx(ctx, "select 1"))
			_, err = savepoint.Prepare(ctx, "broken", "select from missing")
			require.Error(t, err)
			return savepoint.Rollback(ctx)
		})

		require.NoError(t, err)
	})

	t.Run("EndsAlthoughTheNextStatementIsCancelled", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})

		err := b.handle(func(ctx context.Context, tx pgx.Tx) error {
			cancelled, cancel := context.WithCancel(ctx)
			cancel()
			require.ErrorIs(t, b.write(cancelled, tx, "cancelled"), context.Canceled)
			return b.write(ctx, tx, "label")
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{"label": 1})
	})

	t.Run("EndsBeforeProducedMessages", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})

		err := b.handle(func(ctx context.Context, _ pgx.Tx) error { return b.inTx(ctx, "set transaction read only") }, newMessages(1)...)

		require.NoError(t, err)
	})

	t.Run("HidesNoEndOfTheTransaction", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})
		var ofRepository error

		err := b.handle(func(ctx context.Context, _ pgx.Tx) error {
			ofRepository = pgx.BeginFunc(ctx, b.DB(), func(tx pgx.Tx) error { return onDriver("commit and chain")(ctx, tx) })
			return nil
		})

		require.ErrorContains(t, ofRepository, "savepoint")
		require.Error(t, err)
	})

	t.Run("HidesNoFailureOnTheConnectionOfRows", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})

		err := b.handle(func(ctx context.Context, _ pgx.Tx) error {
			require.ErrorIs(t, pgx.BeginFunc(ctx, b.DB(), func(tx pgx.Tx) error {
				rows, err := tx.Query(ctx, "select 1")
				require.NoError(t, err)
				rows.Close()
				_, _ = rows.Conn().Exec(ctx, "select 1/0")
				return nil
			}), pgx.ErrTxCommitRollback)
			return nil
		})

		require.NoError(t, err)
	})

	t.Run("DoesNotUndoTheSettingsOfANewSession", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})
		b.pool.Reset()
		var encoding string

		err := b.handle(func(ctx context.Context, tx pgx.Tx) error {
			require.Error(t, b.inTx(ctx, "select 1/0"))
			return tx.QueryRow(ctx, "select current_setting('idempotency.encoding')").Scan(&encoding)
		})

		require.NoError(t, err)
		require.NotEmpty(t, encoding)
	})

	t.Run("DoesNotUndoTheClaimsOfABatch", func(t *testing.T) {
		t.Parallel()
		b := openBeginner(t, &pgtest.Wire{})
		tx, _, err := b.ClaimBatch(t.Context(), []idempotency.Claim{claimOf("1"), claimOf("2")})
		require.NoError(t, err)

		// Only the middleware can make the context with which DB calls Begin.
		savepoint, err := tx.(interface {
			Begin(ctx context.Context, options sql.TxOptions) (*handlertx.Savepoint, error)
		}).Begin(t.Context(), sql.TxOptions{})
		require.NoError(t, err)
		require.NoError(t, savepoint.Rollback())
		require.NoError(t, tx.Commit(t.Context(), nil))

		record, err := b.Lookup(t.Context(), claimOf("2").Key)
		require.NoError(t, err)
		require.NotNil(t, record)
	})

	t.Run("IsNotSetForAHandlerThatHasChanged", func(t *testing.T) {
		t.Parallel()
		wire := &pgtest.Wire{}
		b := openBeginner(t, wire)

		trips := wire.Count(func() {
			require.NoError(t, b.handle(func(ctx context.Context, tx pgx.Tx) error { return b.write(ctx, tx, "label") }))
		})

		require.Equal(t, 3, trips)
	})
}
