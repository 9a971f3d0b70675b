package stores

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// For vtgate, another keyspace is a second shard.
const writeSecondShard = "insert into other.far values (1)"

func requireNothingCommitted(t *testing.T, s dbtest.Subject) {
	t.Helper()
	dbtest.RequireEffects(t, s.Backend, map[string]int{})
	records, err := s.Find(t.Context(), "1")
	require.NoError(t, err)
	require.Empty(t, records)
}

func TestVitessCommitsNothingAfterItsRollback(t *testing.T) {
	onVitess(t, func(t *testing.T, s dbtest.Subject) {
		s.Exec(t, "create table note (n integer)")
		s.Exec(t, "insert into note select n from "+manyNumbers)
		for name, c := range map[string]struct {
			end   func(ctx context.Context, tx any) error
			fault idempotency.Fault
			want  string
		}{
			"SecondShard":  {sqltest.Execute(writeSecondShard), idempotency.FaultHandler, "used a second shard"},
			"LargeResult":  {sqltest.Execute("select * from note"), idempotency.FaultHandler, "count exceeded"},
			"LargeUpdate":  {sqltest.Execute("update note set n = n + 1"), idempotency.FaultHandler, "count exceeded"},
			"QueryTimeout": {sqltest.Execute("select /*vt+ QUERY_TIMEOUT_MS=500 */ sleep(20) from effect"), idempotency.FaultUnclear, "rolled back"},
			"LostSession":  {killBehindTablet(t), idempotency.FaultDatabase, "rolled back"},
		} {
			t.Run(name, func(t *testing.T) {
				ctx, tx := t.Context(), dbtest.Claim(t, s.Backend, "1")
				require.NoError(t, s.Write(ctx, tx.Raw(), "before"))

				_ = c.end(ctx, tx.Raw())
				later := s.Write(ctx, tx.Raw(), "after")
				err := tx.Commit(ctx, nil)

				require.Error(t, later)
				require.ErrorIs(t, err, idempotency.ErrRolledBack)
				require.ErrorContains(t, err, c.want)
				require.Equal(t, c.fault, tx.Fault(err), err)
				requireNothingCommitted(t, s)
			})
		}
	})
}

func TestVitessHandlerReadsASecondShard(t *testing.T) {
	s := openVitess(t, "")
	tx := dbtest.Claim(t, s.Backend, "1")
	require.NoError(t, s.Write(t.Context(), tx.Raw(), "label"))

	_ = sqltest.Execute("select n from other.far")(t.Context(), tx.Raw())
	err := tx.Commit(t.Context(), nil)

	require.ErrorIs(t, err, idempotency.ErrRolledBack)
	require.ErrorContains(t, err, "used a second shard")
	require.Equal(t, idempotency.FaultHandler, tx.Fault(err))
	requireNothingCommitted(t, s)
}

// In these cases, the store sees no statement fail.
func TestVitessTransactionKiller(t *testing.T) {
	s := openVitess(t, "")
	store, err := sqltest.NewStore(t.Context(), dbtest.OpenDB(t, "mysql", vitessAddress(t)+"?transaction_timeout=3000", 2), sqlstore.MySQL())
	require.NoError(t, err)
	defer func() { require.NoError(t, store.DB().Close()) }()
	for name, goOn := range map[string]func(ctx context.Context, tx *sql.Tx){
		"Idle": func(context.Context, *sql.Tx) {},
		"Prepare": func(ctx context.Context, tx *sql.Tx) {
			query, _ := tx.PrepareContext(ctx, "select name from effect")
			defer func() { _ = query.Close() }()
			_, _ = query.ExecContext(ctx)
			_, _ = tx.ExecContext(ctx, dbtest.WriteLabel)
		},
		"Savepoints": func(ctx context.Context, _ *sql.Tx) {
			for range 2 {
				if inner, err := store.DB().BeginTx(ctx, nil); err == nil {
					_ = inner.Commit()
				}
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s.Exec(t, "delete from idempotency_claim")
			s.Exec(t, "delete from effect")
			isKilled := false

			err := dbtest.Deliver(t, sqltest.Backend{Store: store}, func(ctx context.Context, tx *sql.Tx) error {
				if _, err := tx.ExecContext(ctx, dbtest.WriteLabel); err != nil || isKilled {
					return err
				}
				await.True(t, func() bool {
					_, err := s.Pool.ExecContext(ctx, "select 1 from idempotency_claim for update nowait")
					return err == nil
				})
				isKilled = true
				goOn(ctx, tx)
				return nil
			})

			require.NoError(t, err)
			dbtest.RequireEffects(t, s.Backend, map[string]int{"label": 1})
		})
	}
}

func TestVitessDriverConnectionHidesARollback(t *testing.T) {
	s := openVitess(t, "")
	var hidden error

	err := dbtest.Deliver(t, s.Backend, func(ctx context.Context, _ *sql.Tx) error {
		conn, err := s.DB().Conn(ctx)
		require.NoError(t, err)
		err = conn.Raw(func(upper any) error {
			return upper.(interface{ Raw(func(any) error) error }).Raw(func(lower any) error {
				_, hidden = lower.(driver.ExecerContext).ExecContext(ctx, writeSecondShard, nil)
				_, err := lower.(driver.ExecerContext).ExecContext(ctx, dbtest.WriteLabel, nil)
				return err
			})
		})
		return errors.Join(err, conn.Close())
	})

	require.Error(t, hidden)
	require.Error(t, err)
	requireNothingCommitted(t, s)
}

// A tablet reports an error, but only after the procedure has committed the claim.
func TestVitessProcedureThatCommits(t *testing.T) {
	s := openVitess(t, "")

	err := dbtest.Deliver(t, s.Backend, func(ctx context.Context, tx *sql.Tx) error {
		_, _ = tx.ExecContext(ctx, "call implicit_commit()")
		_, _ = tx.ExecContext(ctx, dbtest.WriteLabel)
		return nil
	})

	require.ErrorIs(t, err, idempotency.ErrTxEnded)
	requireNothingCommitted(t, s)
}

func TestVitessSessionKeepsItsSettings(t *testing.T) {
	ctx, s := t.Context(), openVitess(t, "")
	s.Backend = s.With(t, sqlstore.WithIsolation(sql.LevelSerializable))
	s.Pool.SetMaxOpenConns(1)
	settings := func() (all [4]string) {
		row := s.Pool.QueryRowContext(ctx, "select @@autocommit, @@transaction_mode, @@workload, @@transaction_isolation")
		require.NoError(t, row.Scan(&all[0], &all[1], &all[2], &all[3]))
		return all
	}
	want := [4]string{"1", "MULTI", "OLTP", "REPEATABLE-READ"}
	deliver := s.Subscribe(t, emptyTx(sql.LevelSerializable))

	for range 2 {
		require.NoError(t, deliver("1"))
		require.Equal(t, want, settings())
	}
	require.NoError(t, dbtest.ErrorOf(s.Purge(ctx, "shipping", time.Hour)))
	require.Equal(t, want, settings())
	require.NoError(t, dbtest.ErrorOf(s.Stats(ctx)))
	require.Equal(t, want, settings())

	// After a handler has ended its transaction, the store saves the produced messages in one of its own.
	tx := dbtest.Claim(t, s.Backend, "2")
	require.NoError(t, s.OnDriver("rollback")(ctx, tx.Raw()))
	require.ErrorIs(t, tx.Commit(ctx, nil), idempotency.ErrTxEnded)
	require.Equal(t, want, settings())
}

func TestVitessNamedLevelLastsForOneEvent(t *testing.T) {
	s := openVitess(t, "")
	s.Backend = s.With(t, sqlstore.WithIsolation(sql.LevelReadCommitted))
	s.Pool.SetMaxOpenConns(1)
	// A table makes the tablet answer in place of vtgate.
	const query = "select @@transaction_isolation from idempotency_schema limit 1"
	var inside, after string

	err := dbtest.Deliver(t, s.Backend, func(ctx context.Context, tx *sql.Tx) error { return tx.QueryRowContext(ctx, query).Scan(&inside) })

	require.NoError(t, err)
	require.NoError(t, s.Pool.QueryRowContext(t.Context(), query).Scan(&after))
	require.Equal(t, []string{"READ-COMMITTED", "REPEATABLE-READ"}, []string{inside, after})
}

func TestVitessHandlerIgnoresALevelLeftInThePool(t *testing.T) {
	s := openVitess(t, "")
	s.Pool.SetMaxOpenConns(1)
	require.NoError(t, emptyTx(sql.LevelReadCommitted)(t.Context(), s.Pool))
	var level string

	err := dbtest.Deliver(t, s.Backend, func(ctx context.Context, tx *sql.Tx) error {
		return tx.QueryRowContext(ctx, "select @@transaction_isolation").Scan(&level)
	})

	require.NoError(t, err)
	require.Equal(t, "REPEATABLE-READ", level)
}

func TestVitessFreesTheLocksOfAFailedHandler(t *testing.T) {
	s := openVitess(t, "")
	tx := dbtest.Claim(t, s.Backend, "1")
	require.NoError(t, sqltest.Execute("select get_lock('label', 0)")(t.Context(), tx.Raw()))

	require.NoError(t, tx.Rollback(t.Context()))

	var isFree bool
	require.NoError(t, dbtest.OpenDB(t, "mysql", vitessAddress(t), 1).QueryRowContext(t.Context(), "select get_lock('label', 20)").Scan(&isFree))
	require.True(t, isFree)
}

// emptyTx begins a transaction with that level, and commits it.
func emptyTx(level sql.IsolationLevel) dbtest.Repository {
	return func(ctx context.Context, db *sql.DB) error {
		tx, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: level})
		if err != nil {
			return err
		}
		return tx.Commit()
	}
}
