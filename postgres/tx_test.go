package postgres_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

var errHandler = errors.New("out of paper")

// idempotent puts a handler under the middleware, without retries.
func (b backend) idempotent(t *testing.T, handler func(ctx context.Context, tx pgx.Tx, msg *message.Message) error) message.HandlerFunc {
	t.Helper()
	idem, err := idempotency.New(b.Store, idempotency.WithSubscriberID(t.Name()), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	return idem.Middleware(idempotency.Handler(func(ctx context.Context, tx pgx.Tx, msg *message.Message) ([]*message.Message, error) {
		return nil, handler(ctx, tx, msg)
	}))
}

func (b backend) deliver(t *testing.T, handler func(ctx context.Context, tx pgx.Tx) error) error {
	t.Helper()
	_, err := b.idempotent(t, func(ctx context.Context, tx pgx.Tx, _ *message.Message) error { return handler(ctx, tx) })(message.NewMessage("1", nil))
	return err
}

func (b backend) requireEffects(t *testing.T, want map[string]int) {
	t.Helper()
	effects, err := b.effects(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, effects)
}

func TestHandlerTx(t *testing.T) {
	t.Parallel()

	t.Run("RefusesCommitAndRollback", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			defer func() { require.Error(t, tx.Rollback(ctx)) }() // as many functions end
			require.NoError(t, b.write(ctx, tx, "label"))
			require.ErrorContains(t, tx.Commit(ctx), "handlers must not end the transaction; return an error to roll back or nil to commit")
			return b.write(ctx, tx, "label")
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{"label": 2})
	})

	t.Run("SavepointOutlivesAFailedStatement", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			err := pgx.BeginFunc(ctx, tx, func(savepoint pgx.Tx) error {
				_, err := savepoint.Exec(ctx, "select 1/0")
				return err
			})
			require.Error(t, err)
			return pgx.BeginFunc(ctx, tx, func(savepoint pgx.Tx) error { return b.write(ctx, savepoint, "label") })
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{"label": 1})
	})

	t.Run("ExecutesStatementsInALoopOverRows", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			rows, err := tx.Query(ctx, "select i::text from generate_series(1, 3) i")
			require.NoError(t, err)
			var name string
			_, err = pgx.ForEachRow(rows, []any{&name}, func() error { return b.write(ctx, tx, name) })
			return err
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{"1": 1, "2": 1, "3": 1})
	})

	t.Run("CommitsWithOpenRowsAndBatches", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			rows, err := tx.Query(ctx, "select * from generate_series(1, 1000)")
			require.NoError(t, err)
			require.True(t, rows.Next())
			batch := &pgx.Batch{}
			batch.Queue("insert into " + b.schema + ".effect values ('label')")
			tx.SendBatch(ctx, batch)
			return nil
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{"label": 1})
	})

	t.Run("OpenRowsOfConnAreNotTheDatabasesFault", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1))
		for _, end := range []func(tx idempotency.Tx) error{
			func(tx idempotency.Tx) error { return tx.Commit(t.Context(), nil) },
			func(tx idempotency.Tx) error { _ = tx.Rollback(t.Context()); return errHandler },
		} {
			tx, _, err := b.Claim(t.Context(), claimOf("1"))
			require.NoError(t, err)
			_, err = tx.Raw().(pgx.Tx).Conn().Query(t.Context(), "select * from generate_series(1, 1000)") //nolint:sqlclosecheck // the mistake
			require.NoError(t, err)

			err = end(tx)

			require.Error(t, err)
			require.Equal(t, idempotency.FaultHandler, tx.Fault(err))
		}
	})

	t.Run("ReadsRowsLikePgx", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))
		b.exec(t, "create type {schema}.size as enum ('small')")
		query := "select 1 as id, 'ä' as name, null::int as nothing, now()::date as day, 'small'::" + b.schema + ".size as size, '{1,2}'::int[] as list"
		type label struct {
			ID   int
			Name string
		}
		read := func(q interface {
			Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
			QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
		},
		) []any {
			rows, err := q.Query(t.Context(), query)
			require.NoError(t, err)
			maps, err := pgx.CollectRows(rows, pgx.RowToMap)
			require.NoError(t, err)
			rows, err = q.Query(t.Context(), "select 1 as id, 'a' as name union all select 2, 'b'")
			require.NoError(t, err)
			structs, err := pgx.CollectRows(rows, pgx.RowToStructByName[label])
			require.NoError(t, err)
			rows, err = q.Query(t.Context(), "select 'x'")
			require.NoError(t, err)
			_, scanErr := pgx.CollectRows(rows, pgx.RowTo[int])
			require.Error(t, scanErr)
			rows, err = q.Query(t.Context(), "select from "+b.schema+".effect")
			require.NoError(t, err)
			require.False(t, rows.Next())
			return []any{
				maps, structs, scanErr.Error(), rows.CommandTag(), rows.Err(),
				q.QueryRow(t.Context(), "select 1 where false").Scan(new(int)),
				q.QueryRow(t.Context(), "select 1 union select 2 order by 1").Scan(new(int)),
			}
		}

		err := b.deliver(t, func(_ context.Context, tx pgx.Tx) error {
			require.Equal(t, read(b.pool), read(tx))
			return nil
		})

		require.NoError(t, err)
	})

	t.Run("ScansInParallel", func(t *testing.T) { // for the race detector
		t.Parallel()
		b := open(t, pgtest.Config(t, 1))
		b.exec(t, "create type {schema}.size as enum ('small')")

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			rows := []pgx.Row{tx.QueryRow(ctx, "select 'small'::"+b.schema+".size"), tx.QueryRow(ctx, "select 'small'::"+b.schema+".size")}
			errs := make(chan error, len(rows))
			for _, row := range rows {
				go func() { errs <- row.Scan(new(*string)) }()
			}
			return errors.Join(<-errs, <-errs)
		})

		require.NoError(t, err)
	})

	t.Run("ReadsBatchesLikePgx", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))
		read := func(q interface {
			SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
		}, third string,
		) (seen []any) {
			note := func(values ...any) {
				for _, value := range values {
					if err, ok := value.(error); ok {
						value = err.Error()
					}
					seen = append(seen, value)
				}
			}
			batch := &pgx.Batch{}
			batch.Queue("insert into " + b.schema + ".effect select 'label' from generate_series(1, 2)")
			batch.Queue("select 1 where false")
			batch.Queue(third)
			batch.Queue("select $1::int", 4).QueryRow(func(row pgx.Row) error {
				var n int
				err := row.Scan(&n)
				note("function", n, err)
				return errHandler
			})
			batch.Queue("select 5").Exec(func(pgconn.CommandTag) error { note("never"); return nil })
			results := q.SendBatch(t.Context(), batch)
			tag, err := results.Exec()
			note(tag, err, results.QueryRow().Scan(new(int)))
			rows, _ := results.Query()
			numbers, err := pgx.CollectRows(rows, pgx.RowTo[int])
			note(len(numbers), err, results.Close(), results.Close())
			return seen
		}

		for _, third := range []string{"select * from generate_series(1, 3)", "select 1 / (2 - i) from generate_series(1, 3) i", "select 'x'"} {
			_ = b.deliver(t, func(_ context.Context, tx pgx.Tx) error {
				require.Equal(t, read(b.pool, third), read(tx, third))
				return errHandler
			})
		}
	})

	t.Run("ExecutesStatementsBesideABatch", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			batch := &pgx.Batch{}
			batch.Queue("select 'label'").QueryRow(func(row pgx.Row) error {
				var name string
				return errors.Join(row.Scan(&name), b.write(ctx, tx, name))
			})
			results := tx.SendBatch(ctx, batch)
			return errors.Join(b.write(ctx, tx, "label"), results.Close())
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{"label": 2})
	})

	t.Run("IsRefusedAfterTheHandler", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1))
		var kept, savepoint pgx.Tx
		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) (err error) {
			kept = tx
			savepoint, err = tx.Begin(ctx)
			return err
		})
		require.NoError(t, err)

		for _, tx := range []pgx.Tx{kept, savepoint} {
			require.ErrorIs(t, b.write(t.Context(), tx, "label"), idempotency.ErrTxEnded)
			require.ErrorIs(t, tx.QueryRow(t.Context(), "select 1").Scan(new(int)), idempotency.ErrTxEnded)
			require.ErrorIs(t, tx.SendBatch(t.Context(), &pgx.Batch{}).Close(), idempotency.ErrTxEnded)
			_, err = tx.Begin(t.Context())
			require.ErrorIs(t, err, idempotency.ErrTxEnded)
			_, err = tx.CopyFrom(t.Context(), pgx.Identifier{b.schema, "effect"}, []string{"name"}, pgx.CopyFromRows([][]any{{"label"}}))
			require.ErrorIs(t, err, idempotency.ErrTxEnded)
		}
		require.ErrorIs(t, savepoint.Commit(t.Context()), idempotency.ErrTxEnded)
	})

	t.Run("HasANameInErrors", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			require.Equal(t, "pgx.Tx", fmt.Sprint(tx))
			return errHandler
		})

		require.ErrorIs(t, err, errHandler)
	})
}
