package drivertest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/parked"
	"github.com/watermill-idempotency/idempotency/internal/database/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func migratedYard(t *testing.T, store idempotency.Store) yard {
	t.Helper()
	require.NoError(t, parking.Migrate(t.Context(), store))
	return newYard(t, store, "shipping")
}

func TestParkedMigrationFiles(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pq pgx multi mattn", func(t *testing.T, s subject) {
		dir, schema := t.TempDir(), s.Schema
		if s.is("pq") {
			schema = ""
		}
		database, _, _ := strings.Cut(s.name, "-")
		d := map[string]sqlstore.Dialect{"PostgreSQL": sqlstore.PostgreSQL(), "MySQL": sqlstore.MySQL(), "SQLite": sqlstore.SQLite()}[database]
		require.NoError(t, postgres.WriteMigrations(dir))
		for range 2 {
			require.NoError(t, parking.WriteMigrations(dir, d, schema))
		}

		files, err := filepath.Glob(filepath.Join(dir, "*"))
		require.NoError(t, err)
		require.Len(t, files, len(migrations.Steps("postgresql", ""))+1)
		last, err := os.ReadFile(files[len(files)-1])
		require.NoError(t, err)
		s.Exec(t, string(last))
		newYard(t, s.Store, "shipping").keepsOrder()
	})
}

type (
	opaqueStore   struct{ idempotency.Store }
	wrappingStore struct{ idempotency.Store }
)

func (s wrappingStore) Unwrap() idempotency.Store { return s.Store }

func TestParkedTableBelongsToItsStore(t *testing.T) {
	t.Parallel()
	y, other := migratedYard(t, openFile(t, "sqlite3").Store), openFile(t, "sqlite3").Store

	y.ErrorIs(parking.Migrate(y.ctx, opaqueStore{other}), errors.ErrUnsupported)
	y.ErrorIs(parking.Migrate(y.ctx, nil), errors.ErrUnsupported)
	y.NoError(parking.Migrate(y.ctx, wrappingStore{other}))

	y.store = other
	_, _, gate := y.claim("a", "a1")
	y.False(gate.IsAnswered)
}

func TestParkedTableFollowsGrants(t *testing.T) {
	t.Parallel()
	url := pgtest.URL(t)
	owner := sqltest.Open(t, openDB(t, "pgx", url, 2), sqlstore.PostgreSQL(), pgtest.Schema(t))
	as := func(privileges string) yard {
		role := "role_" + strings.ToLower(rand.Text())
		owner.Exec(t, fmt.Sprintf("create role %s; grant usage on schema {schema} to %[1]s; grant %s to %[1]s", role, privileges))
		t.Cleanup(func() {
			require.NoError(t, errorOf(owner.Pool.ExecContext(context.Background(), "drop owned by "+role+"; drop role "+role)))
		})
		store, err := sqlstore.New(t.Context(), openDB(t, "pgx", url+"&role="+role, 1), sqlstore.PostgreSQL(), sqlstore.WithSchema(owner.Schema), sqlstore.ForOperators())
		require.NoError(t, err)
		return newYard(t, store, "shipping")
	}
	consumer, reader := as("select, insert, delete on all tables in schema {schema}"), as("select on all tables in schema {schema}")

	require.NoError(t, parking.Migrate(t.Context(), owner.Store))

	require.NoError(t, consumer.Migrate(t.Context()))
	require.NoError(t, consumer.Check(t.Context()))
	consumer.park(stuck, "a1")
	require.EqualValues(t, 1, reader.stats().Stuck)
	require.ErrorIs(t, reader.Check(t.Context()), idempotency.ErrSetup)
	late := as("select on {schema}.idempotency_claim, {schema}.idempotency_produced_message")
	require.ErrorIs(t, errorOf(late.Stats(t.Context())), errors.ErrUnsupported)
}

func TestParkedGateTakesNoRoundTrip(t *testing.T) {
	t.Parallel()
	wire, schema := &pgtest.Wire{}, postgres.WithSchema(pgtest.Schema(t))
	pool := pgtest.Open(t, wire.Config(t, 1))
	require.NoError(t, postgres.Migrate(t.Context(), pool, schema))
	store, err := postgres.New(t.Context(), pool, schema)
	require.NoError(t, err)
	y := migratedYard(t, store)

	y.Equal(2, wire.Count(func() {
		tx, _, gate := y.claim("a", rand.Text())
		y.True(gate.IsAnswered)
		y.NoError(tx.Commit(y.ctx, nil))
	}))
}

func TestParkedGateBesideHandlers(t *testing.T) {
	t.Parallel()
	onDrivers(t, "PostgreSQL MySQL", func(t *testing.T, s subject) {
		y := newYard(t, s.Store, "shipping")
		holder, _, err := s.Claim(y.ctx, idempotency.Claim{Key: idempotency.Key{SubscriberID: y.name, EventID: "a2"}})
		y.NoError(err)
		y.NoError(y.Migrate(y.ctx), "a running handler does not hold up the migration")
		// The pause makes it likely that the claim below waits already.
		done := y.beside(50*time.Millisecond, func() error {
			return errors.Join(y.Park(y.ctx, y.event("a1"), stuck, parked.Limits{}), holder.Rollback(y.ctx))
		})
		y.True(y.isClosed("a", "a2"))
		y.NoError(<-done)

		tx, _, _ := y.claim("b", "b2")
		y.park(stuck, "b1")
		var seen int
		y.NoError(tx.Raw().(*sql.Tx).QueryRowContext(y.ctx, "select count(*) from idempotency_parked").Scan(&seen))
		y.Equal(2, seen, "the gate has neither locked the key nor started the snapshot")
	})
}

func TestMySQLParksWithOneConnection(t *testing.T) { //nolint:tparallel // the subtests share the connection
	t.Parallel()
	config := mySQL(t, "charset=latin1&clientFoundRows=true&sql_safe_updates=1&sql_mode=%27ANSI_QUOTES,NO_BACKSLASH_ESCAPES,ONLY_FULL_GROUP_BY%27")
	b := sqltest.Open(t, openDB(t, "mysql", config.FormatDSN(), 1), sqlstore.MySQL(), config.DBName)
	conform(t, b.Store, b.Exec)
}

func TestMySQLCannotParkMoreThanAPacket(t *testing.T) {
	t.Parallel()
	b := openMySQL(t, "")
	y := migratedYard(t, b.Store)
	var packet int
	y.NoError(b.Pool.QueryRowContext(y.ctx, "select @@max_allowed_packet").Scan(&packet))
	y.NoError(y.Serve(y.ctx, y.name))
	e := y.event("a1")
	e.Message.Payload = make([]byte, packet/2)

	err := y.Park(y.ctx, e, stuck, parked.Limits{})

	y.ErrorIs(err, parked.ErrTooLarge)
	y.ErrorContains(err, "max_allowed_packet")
	y.True(y.stats().IsFull)
	y.False(y.isClosed("a", "a1"))
}
