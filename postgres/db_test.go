package postgres_test

import (
	"context"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// dbtx is what sqlc generates with pgx/v5, and what repositories declare.
type dbtx interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (int64, error)
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
	Begin(ctx context.Context) (pgx.Tx, error)
	BeginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error)
}

var _, _ dbtx = (*postgres.DB)(nil), postgres.Pool(nil)

// writeAll writes one effect with each method.
func (b backend) writeAll(ctx context.Context, db dbtx) error {
	insert := "insert into " + b.schema + ".effect values "
	if _, err := db.Exec(ctx, insert+"('Exec')"); err != nil {
		return err
	}
	if err := db.QueryRow(ctx, insert+"('QueryRow') returning name").Scan(new(string)); err != nil {
		return err
	}
	rows, _ := db.Query(ctx, insert+"('Query') returning name")
	if _, err := pgx.CollectOneRow(rows, pgx.RowTo[string]); err != nil {
		return err
	}
	if _, err := db.CopyFrom(ctx, pgx.Identifier{b.schema, "effect"}, []string{"name"}, pgx.CopyFromRows([][]any{{"CopyFrom"}})); err != nil {
		return err
	}
	batch := &pgx.Batch{}
	batch.Queue(insert + "('SendBatch')")
	if err := db.SendBatch(ctx, batch).Close(); err != nil {
		return err
	}
	if err := pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error { return b.write(ctx, tx, "Begin") }); err != nil {
		return err
	}
	return pgx.BeginTxFunc(ctx, db, pgx.TxOptions{IsoLevel: pgx.ReadCommitted}, func(tx pgx.Tx) error { return b.write(ctx, tx, "BeginTx") })
}

func TestDB(t *testing.T) {
	t.Parallel()
	all := map[string]int{"Exec": 1, "Query": 1, "QueryRow": 1, "CopyFrom": 1, "SendBatch": 1, "Begin": 1, "BeginTx": 1}

	t.Run("JoinsTheMessage", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))

		err := b.deliver(t, func(ctx context.Context, _ pgx.Tx) error {
			require.NoError(t, b.writeAll(ctx, b.DB()))
			b.requireEffects(t, map[string]int{}) //nolint:contextcheck // not before the commit
			return errHandler
		})
		require.ErrorIs(t, err, errHandler)
		b.requireEffects(t, map[string]int{})
		err = b.deliver(t, func(ctx context.Context, _ pgx.Tx) error { return b.writeAll(ctx, b.DB()) })

		require.NoError(t, err)
		b.requireEffects(t, all)
	})

	t.Run("UsesThePoolElsewhere", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))

		require.NoError(t, b.writeAll(t.Context(), b.DB()))

		b.requireEffects(t, all)
	})

	t.Run("JoinsMessagesOfOtherStoresOnThePool", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))
		other, err := postgres.New(t.Context(), b.pool, postgres.WithSchema(b.schema))
		require.NoError(t, err)
		require.Equal(t, b.Identity(), other.Identity())

		err = b.deliver(t, func(ctx context.Context, _ pgx.Tx) error {
			require.NoError(t, b.writeAll(ctx, other.DB()))
			return errHandler
		})

		require.ErrorIs(t, err, errHandler)
		b.requireEffects(t, map[string]int{})
	})

	t.Run("RefusesWritesForMessagesOfOtherDatabases", func(t *testing.T) {
		t.Parallel()
		b, other := open(t, pgtest.Config(t, 2)), open(t, pgtest.Config(t, 2))
		require.NotEqual(t, b.Identity(), other.Identity())

		err := b.deliver(t, func(ctx context.Context, _ pgx.Tx) error { return other.writeAll(ctx, other.DB()) })

		require.ErrorContains(t, err, "DB of another store")
		other.requireEffects(t, map[string]int{})
	})

	t.Run("SavepointRollsBackAfterItsContextHasEnded", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			for _, on := range []interface {
				Begin(context.Context) (pgx.Tx, error)
			}{b.DB(), tx} {
				short, cancel := context.WithCancel(ctx)
				err := pgx.BeginFunc(short, on, func(savepoint pgx.Tx) error {
					require.NoError(t, b.write(short, savepoint, "undone"))
					cancel() // between two statements, for example during a request
					return short.Err()
				})
				require.ErrorIs(t, err, context.Canceled)
			}
			return b.write(ctx, tx, "label")
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{"label": 1})
	})

	t.Run("SavepointOfATransactionDropsNoWriteBesideIt", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))
		// deliver writes between two savepoints, and rolls back one of them.
		deliver := func(undone int) error {
			return b.deliver(t, func(ctx context.Context, _ pgx.Tx) error {
				return pgx.BeginFunc(ctx, b.DB(), func(tx pgx.Tx) error {
					first, err := tx.Begin(ctx)
					require.NoError(t, err)
					_, err = b.DB().Exec(ctx, "insert into "+b.schema+".effect values ('beside')")
					require.NoError(t, err)
					second, err := tx.Begin(ctx)
					require.NoError(t, err)
					require.NoError(t, b.write(ctx, second, "undone"))
					return []pgx.Tx{first, second}[undone].Rollback(ctx)
				})
			})
		}

		require.ErrorContains(t, deliver(0), "from outside the transaction being rolled back")
		require.NoError(t, deliver(1))

		b.requireEffects(t, map[string]int{"beside": 1})
	})

	t.Run("SavepointOfTheHandlerCoversRepositories", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 2))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			savepoint, err := tx.Begin(ctx)
			require.NoError(t, err)
			require.NoError(t, b.writeAll(ctx, b.DB()))
			return savepoint.Rollback(ctx)
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{})
	})

	t.Run("TransactionGetsALevelThatProtectsIt", func(t *testing.T) {
		t.Parallel()
		levels := []pgx.TxIsoLevel{pgx.ReadCommitted, pgx.RepeatableRead, pgx.Serializable}
		for _, ofPool := range levels {
			for _, asked := range levels {
				config := pgtest.Config(t, 2)
				config.ConnConfig.RuntimeParams["default_transaction_isolation"] = string(ofPool)
				b := open(t, config)
				got, want := asked, pgx.Serializable
				if asked == ofPool {
					want = asked
				}

				err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
					require.NoError(t, b.write(ctx, tx, "before"))
					// The handler must run again even if it hides the error.
					_ = pgx.BeginTxFunc(ctx, b.DB(), pgx.TxOptions{IsoLevel: asked}, func(tx pgx.Tx) error {
						require.NoError(t, tx.QueryRow(ctx, "show transaction_isolation").Scan(&got))
						return b.write(ctx, tx, "inside")
					})
					return nil
				})

				require.NoError(t, err)
				require.Equal(t, want, got, "%s on a pool with %s", asked, ofPool)
				b.requireEffects(t, map[string]int{"before": 1, "inside": 1})
			}
		}
	})

	t.Run("TransactionsEndAsOnThePool", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 3))
		program := func(ctx context.Context, db dbtx) {
			begin := func(mode pgx.TxAccessMode) pgx.Tx {
				tx, err := db.BeginTx(ctx, pgx.TxOptions{AccessMode: mode})
				require.NoError(t, err)
				return tx
			}
			reader, writer := begin(pgx.ReadOnly), begin(pgx.ReadWrite)
			require.NoError(t, b.write(ctx, writer, "beside"))
			require.NoError(t, reader.Rollback(ctx))
			require.NoError(t, writer.Commit(ctx))
			require.ErrorIs(t, writer.Rollback(ctx), pgx.ErrTxClosed)
			require.ErrorIs(t, b.write(ctx, writer, "late"), pgx.ErrTxClosed)
			failed := begin(pgx.ReadOnly)
			require.Error(t, b.write(ctx, failed, "refused"))
			require.ErrorIs(t, failed.Commit(ctx), pgx.ErrTxCommitRollback)
		}

		program(t.Context(), b.pool)
		err := b.deliver(t, func(ctx context.Context, _ pgx.Tx) error {
			program(ctx, b.DB())
			return nil
		})

		require.NoError(t, err)
		b.requireEffects(t, map[string]int{"beside": 2})
	})

	t.Run("EventThatFailsAfterItsOwnCommitCanBeReplayed", func(t *testing.T) {
		t.Parallel()
		b := open(t, pgtest.Config(t, 1))

		err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
			_, err := tx.Conn().Exec(ctx, "commit")
			require.NoError(t, err)
			return errHandler
		})

		require.ErrorIs(t, err, idempotency.ErrTxEnded)
		require.NoError(t, b.deliver(t, func(ctx context.Context, tx pgx.Tx) error { return b.write(ctx, tx, "label") }))
		b.requireEffects(t, map[string]int{"label": 1})
	})
}

func TestHiddenRefusalOutlastsLaterCalls(t *testing.T) {
	t.Parallel()
	// Each call gets a transaction and a savepoint in it, which have both committed.
	for name, later := range map[string]func(ctx context.Context, db *postgres.DB, tx, savepoint pgx.Tx) error{
		"Rollback":             func(ctx context.Context, _ *postgres.DB, tx, _ pgx.Tx) error { return tx.Rollback(ctx) },
		"RollbackOfASavepoint": func(ctx context.Context, _ *postgres.DB, _, savepoint pgx.Tx) error { return savepoint.Rollback(ctx) },
		"StatementInTheEndedTx": func(ctx context.Context, _ *postgres.DB, tx, _ pgx.Tx) error {
			return tx.QueryRow(ctx, "select 1").Scan(nil)
		},
		"RollbackAfterACallThatSucceeds": func(ctx context.Context, db *postgres.DB, tx, _ pgx.Tx) error {
			return errors.Join(db.SendBatch(ctx, &pgx.Batch{}).Close(), tx.Rollback(ctx))
		},
		"CancelledStatement": func(ctx context.Context, db *postgres.DB, _, _ pgx.Tx) error {
			ctx, cancel := context.WithCancel(ctx)
			cancel()
			_, err := db.Exec(ctx, "select 1")
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := open(t, pgtest.Config(t, 2))
			_, err := b.pool.Exec(t.Context(), "alter table "+b.schema+".effect add constraint seat_is_free unique (name)")
			require.NoError(t, err)
			idem, err := idempotency.New(b.Store, idempotency.WithSubscriberID("book"), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
			require.NoError(t, err)

			_, err = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				ctx := msg.Context()
				tx, err := b.DB().Begin(ctx)
				require.NoError(t, err)
				savepoint, err := tx.Begin(ctx)
				require.NoError(t, err)
				require.NoError(t, errors.Join(b.write(ctx, savepoint, "Exec"), savepoint.Commit(ctx), tx.Commit(ctx)))
				require.ErrorContains(t, b.writeAll(ctx, b.DB()), "seat_is_free")
				require.Error(t, later(ctx, b.DB(), tx, savepoint))
				return nil, nil
			})(message.NewMessage("1", nil))

			require.ErrorIs(t, err, idempotency.ErrPermanent)
			require.ErrorContains(t, err, "seat_is_free")
			b.requireEffects(t, map[string]int{})
		})
	}
}
