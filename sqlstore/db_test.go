package sqlstore_test

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
)

var errHandler = errors.New("out of paper")

// deliver runs a handler under the middleware, without retries.
func deliver(t *testing.T, b sqltest.Backend, handler func(ctx context.Context, tx *sql.Tx) error) error {
	t.Helper()
	idem, err := idempotency.New(b.Store, idempotency.WithSubscriberID(t.Name()), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	_, err = idem.Middleware(idempotency.Handler(func(ctx context.Context, tx *sql.Tx, _ *message.Message) ([]*message.Message, error) {
		return nil, handler(ctx, tx)
	}))(message.NewMessage("1", nil))
	return err
}

func requireEffects(t *testing.T, b sqltest.Backend, want map[string]int) {
	t.Helper()
	effects, err := b.Effects(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, effects)
}

func TestHandlerTx(t *testing.T) {
	t.Parallel()

	t.Run("RefusesCommit", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1).ConnConfig, 2)

		err := deliver(t, b, func(ctx context.Context, tx *sql.Tx) error {
			require.NoError(t, b.Write(ctx, tx, "label"))
			err := tx.Commit()
			require.ErrorContains(t, err, "handlers must not end the transaction")
			return err
		})

		require.Error(t, err)
		requireEffects(t, b, map[string]int{})
	})

	t.Run("IgnoresADeferredRollback", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1).ConnConfig, 2)

		err := deliver(t, b, func(ctx context.Context, tx *sql.Tx) error {
			defer func() { _ = tx.Rollback() }()
			return b.Write(ctx, tx, "label")
		})

		require.NoError(t, err)
		requireEffects(t, b, map[string]int{"label": 1})
	})

	t.Run("CommitsWithOpenRows", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1).ConnConfig, 1)

		err := deliver(t, b, func(ctx context.Context, tx *sql.Tx) error {
			rows, err := tx.QueryContext(ctx, "select * from generate_series(1, 1000)") //nolint:sqlclosecheck,rowserrcheck // the mistake
			require.NoError(t, err)
			require.True(t, rows.Next())
			return b.Write(ctx, tx, "label")
		})

		require.NoError(t, err)
		requireEffects(t, b, map[string]int{"label": 1})
	})
}

func TestDB(t *testing.T) {
	t.Parallel()

	t.Run("RefusesWritesForMessagesOfOtherDatabases", func(t *testing.T) {
		t.Parallel()
		config := pgtest.Config(t, 1).ConnConfig
		b, other := open(t, config, 2), open(t, config, 2)
		defer func() { require.NoError(t, other.DB().Close()) }()
		insert := "insert into " + other.Schema + ".effect values ('label')"

		err := deliver(t, b, func(ctx context.Context, _ *sql.Tx) error {
			_, err := other.DB().ExecContext(ctx, insert)
			return err
		})

		require.ErrorContains(t, err, "DB of another store")
		requireEffects(t, other, map[string]int{})
	})

	t.Run("JoinsTheMessageAfterOtherStatements", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1).ConnConfig, 2)
		defer func() { require.NoError(t, b.DB().Close()) }()
		insert := "insert into " + b.Schema + ".effect values ($1)"
		_, err := b.DB().ExecContext(t.Context(), insert, "outside")
		require.NoError(t, err)

		err = deliver(t, b, func(ctx context.Context, _ *sql.Tx) error {
			_, err := b.DB().ExecContext(ctx, insert, "inside")
			require.NoError(t, err)
			return errHandler
		})

		require.ErrorIs(t, err, errHandler)
		_, err = b.DB().ExecContext(t.Context(), insert, "outside")
		require.NoError(t, err)
		requireEffects(t, b, map[string]int{"outside": 2})
	})

	// database/sql rolls back in the background, so this tries several times.
	t.Run("SavepointRollsBackWhenItsContextEnds", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1).ConnConfig, 2)
		defer func() { require.NoError(t, b.DB().Close()) }()

		err := deliver(t, b, func(ctx context.Context, tx *sql.Tx) error {
			for range 10 {
				require.NoError(t, b.Write(ctx, tx, "label"))
				short, cancel := context.WithCancel(ctx)
				savepoint, err := b.DB().BeginTx(short, nil)
				require.NoError(t, err)
				require.NoError(t, b.Write(short, savepoint, "undone"))
				cancel()
				require.Error(t, savepoint.Commit())
			}
			return nil
		})

		require.NoError(t, err)
		requireEffects(t, b, map[string]int{"label": 10})
	})

	t.Run("SavepointRollsBack", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1).ConnConfig, 2)
		defer func() { require.NoError(t, b.DB().Close()) }()

		err := deliver(t, b, func(ctx context.Context, tx *sql.Tx) error {
			require.NoError(t, b.Write(ctx, tx, "first"))
			savepoint, err := b.DB().BeginTx(ctx, nil)
			require.NoError(t, err)
			require.NoError(t, b.Write(ctx, savepoint, "undone"))
			require.Error(t, b.Write(ctx, savepoint, "\x00")) // aborts the transaction
			require.NoError(t, savepoint.Rollback())
			return b.Write(ctx, tx, "second")
		})

		require.NoError(t, err)
		requireEffects(t, b, map[string]int{"first": 1, "second": 1})
	})
}
