package postgres_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/storetest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

// backend is a store in a schema of its own, with a table of effects.
type backend struct {
	*postgres.Store
	pool   *pgxpool.Pool
	schema string
}

func open(t *testing.T, config *pgxpool.Config) backend {
	t.Helper()
	loan := pgtest.Borrow(t, config.ConnConfig.Database)
	b := backend{pool: pgtest.Open(t, config), schema: loan.Schema}
	loan.Prepare(func() {
		require.NoError(t, postgres.Migrate(t.Context(), b.pool, postgres.WithSchema(b.schema)))
		b.exec(t, "create table {schema}.effect (name text not null)")
	})
	var err error
	b.Store, err = postgres.New(t.Context(), b.pool, postgres.WithSchema(b.schema))
	require.NoError(t, err)
	return b
}

func (b backend) exec(t *testing.T, sql string) {
	t.Helper()
	_, err := b.pool.Exec(t.Context(), strings.ReplaceAll(sql, "{schema}", b.schema))
	require.NoError(t, err)
}

func (b backend) write(ctx context.Context, tx any, name string) error {
	_, err := tx.(pgx.Tx).Exec(ctx, "insert into "+b.schema+".effect values ($1)", name)
	return err
}

func (b backend) effects(ctx context.Context) (map[string]int, error) {
	rows, _ := b.pool.Query(ctx, "select name from "+b.schema+".effect")
	names, err := pgx.CollectRows(rows, pgx.RowTo[string])
	effects := make(map[string]int)
	for _, name := range names {
		effects[name]++
	}
	return effects, err
}

// onDriver returns a function that executes SQL on the driver's connection, where the store can't refuse it.
func onDriver(sql string) func(ctx context.Context, tx any) error {
	return func(ctx context.Context, tx any) error {
		_, err := tx.(pgx.Tx).Conn().Exec(ctx, sql)
		return err
	}
}

func (b backend) forStoretest() storetest.Backend {
	return storetest.Backend{
		Store: b.Store, Write: b.write, Effects: b.effects,
		Abort: func(ctx context.Context, tx any) error {
			if _, err := tx.(pgx.Tx).Exec(ctx, "select 1/0"); err == nil {
				return errors.New("1/0 did not fail")
			}
			return nil
		},
		EndByHand: map[string]func(ctx context.Context, tx any) error{
			"rollback":           onDriver("rollback"),
			"commit":             onDriver("commit"),
			"rollback and chain": onDriver("rollback and chain"),
			"commit and chain":   onDriver("commit and chain"),
			"rollback and begin": onDriver("rollback; begin; create temporary table x (); drop table x"),
			"commit and begin":   onDriver("commit; begin; create temporary table x (); drop table x"),
		},
		Disconnect: func(ctx context.Context, tx any) error {
			_, err := b.pool.Exec(ctx, pgtest.Terminate(tx.(pgx.Tx).Conn().PgConn().PID()))
			return err
		},
	}
}

func TestStore(t *testing.T) { //nolint:tparallel // The reason is below.
	t.Parallel()
	for name, change := range map[string]func(c *pgx.ConnConfig){
		"Default":        func(*pgx.ConnConfig) {},
		"SimpleProtocol": func(c *pgx.ConnConfig) { c.DefaultQueryExecMode = pgx.QueryExecModeSimpleProtocol },
		"Serializable":   func(c *pgx.ConnConfig) { c.RuntimeParams["default_transaction_isolation"] = "serializable" },
	} {
		// The variants take turns, because a server allows only 100 connections by default.
		t.Run(name, func(t *testing.T) {
			storetest.Run(t, func(t *testing.T) storetest.Backend {
				t.Helper()
				config := pgtest.Config(t, 16)
				change(config.ConnConfig)
				return open(t, config).forStoretest()
			})
		})
	}
}

// TestExecModes executes each statement of the store in those modes of pgx that [TestStore] leaves out.
func TestExecModes(t *testing.T) {
	t.Parallel()
	for _, mode := range []pgx.QueryExecMode{pgx.QueryExecModeExec, pgx.QueryExecModeDescribeExec, pgx.QueryExecModeCacheDescribe} {
		t.Run(mode.String(), func(t *testing.T) {
			t.Parallel()
			config := pgtest.Config(t, 2)
			config.ConnConfig.DefaultQueryExecMode = mode
			b := open(t, config)

			for _, eventID := range []string{"1", "2"} {
				tx, _, err := b.Claim(t.Context(), claimOf(eventID))
				require.NoError(t, err)
				require.NoError(t, b.write(t.Context(), tx.Raw(), "label"))
				require.NoError(t, tx.Commit(t.Context(), newMessages(2)))
				_, record, err := b.Claim(t.Context(), claimOf(eventID))
				require.NoError(t, err)
				require.Len(t, record.Produced, 2)
			}

			events, err := b.Unpublished(t.Context(), "", -time.Hour, 10)
			require.NoError(t, err)
			require.Len(t, events, 2)
			require.NoError(t, b.DeleteProduced(t.Context(), []idempotency.Key{claimOf("1").Key}))
			_, err = b.Stats(t.Context())
			require.NoError(t, err)
			existed, err := b.Forget(t.Context(), claimOf("2").Key)
			require.NoError(t, err)
			require.True(t, existed)
			deleted, err := b.Purge(t.Context(), "shipping", -time.Hour)
			require.NoError(t, err)
			require.EqualValues(t, 1, deleted)
		})
	}
}
