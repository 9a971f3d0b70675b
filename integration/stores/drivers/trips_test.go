package drivers

import (
	"context"
	"database/sql"
	"net"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/lib/pq"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pooltest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestSpareSavepoints(t *testing.T) {
	t.Parallel()
	pooltest.RunSpares(t, drivers.Only("PostgreSQL"))
}

func TestRoundTripsOfARouter(t *testing.T) {
	t.Parallel()

	t.Run("postgres", func(t *testing.T) {
		t.Parallel()
		wire, schema := &pgtest.Wire{}, pgtest.Schema(t)
		pool := pgtest.Open(t, wire.Config(t, 2))
		store, err := postgres.Open(t.Context(), pool, postgres.WithSchema(schema))
		require.NoError(t, err)
		_, err = pool.Exec(t.Context(), "create table "+schema+".effect (name text)")
		require.NoError(t, err)
		insert := "insert into " + schema + ".effect values ($1)"
		inTx := func(db interface {
			Begin(ctx context.Context) (pgx.Tx, error)
		},
		) func(context.Context) error {
			return func(ctx context.Context) error {
				return pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error { return dbtest.ErrorOf(tx.Exec(ctx, insert, "label")) })
			}
		}

		trips := pooltest.CountTrips(t, store, pooltest.Ways{
			Plain: inTx(pool), Transaction: inTx(store.DB()),
			Statement: func(ctx context.Context) error { return dbtest.ErrorOf(store.DB().Exec(ctx, insert, "label")) },
		}, wire.Count)

		require.Equal(t, pooltest.Trips{Plain: 3, Statement: 3, Transaction: 3, ParkingStatement: 3, ParkingTransaction: 3}, trips)
	})

	t.Run("sqlstore", func(t *testing.T) {
		t.Parallel()
		wire := &pgtest.Wire{}
		db := stdlib.OpenDB(*wire.Config(t, 2).ConnConfig)
		t.Cleanup(func() { require.NoError(t, db.Close()) })
		b := sqltest.Open(t, db, sqlstore.PostgreSQL(), pgtest.Schema(t))

		trips := pooltest.CountTrips(t, b.Store, pooltest.WaysOf(t, b), wire.Count)

		require.Equal(t, pooltest.Trips{Plain: 3, Statement: 3, Transaction: 3, ParkingStatement: 3, ParkingTransaction: 3}, trips)
	})

	t.Run("pq", func(t *testing.T) {
		t.Parallel()
		wire := &pgtest.Wire{}
		dial := wire.Config(t, 2).ConnConfig.DialFunc
		// By default, lib/pq takes two round trips for each statement with arguments.
		connector, err := pq.NewConnector(dbtest.PostgreSQLAddress(t, "binary_parameters=yes"))
		require.NoError(t, err)
		connector.Dialer(dialer(func(network, address string) (net.Conn, error) { return dial(t.Context(), network, address) }))
		db := sql.OpenDB(connector)
		t.Cleanup(func() { require.NoError(t, db.Close()) })
		b := sqltest.Open(t, db, sqlstore.PostgreSQL(), pgtest.Schema(t))

		trips := pooltest.CountTrips(t, b.Store, pooltest.WaysOf(t, b), wire.Count)

		require.Equal(t, pooltest.Trips{Plain: 3, Statement: 5, Transaction: 6, ParkingStatement: 6, ParkingTransaction: 6}, trips)
	})
}
