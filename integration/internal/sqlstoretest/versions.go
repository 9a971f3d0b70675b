package sqlstoretest

import (
	"context"
	"database/sql"
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// olderTables have version 3. Both pools have one connection, and that of the service may not change the tables.
type olderTables struct {
	owner, service *sql.DB
	dialect        sqlstore.Dialect
	schema         string
}

func (o olderTables) exec(t *testing.T, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		_, err := o.owner.ExecContext(context.WithoutCancel(t.Context()), strings.NewReplacer(" concurrently", "", "{schema}", o.schema).Replace(statement))
		require.NoError(t, err)
	}
}

func olderPostgreSQL(t *testing.T, d dbtest.Driver) olderTables {
	t.Helper()
	schema := pgtest.Schema(t)
	url := dbtest.PostgreSQLAddress(t, "search_path="+schema)
	o := olderTables{dbtest.OpenDB(t, d.SQLName, url, 1), dbtest.OpenDB(t, d.SQLName, url+"&role=pg_monitor", 1), sqlstore.PostgreSQL(), schema}
	o.exec(t, tablestest.Steps(t, migrations.Store, tables.PostgreSQL{}, "")[:3]...)
	o.exec(t, "grant usage on schema {schema} to pg_monitor", "grant all on all tables in schema {schema} to pg_monitor")
	return o
}

func olderMySQL(t *testing.T, d dbtest.Driver) olderTables {
	t.Helper()
	config := dbtest.MySQLConfig(t, "multiStatements=true")
	o := olderTables{owner: dbtest.OpenDB(t, d.SQLName, config.FormatDSN()+"&sql_safe_updates=1", 1), dialect: sqlstore.MySQL(), schema: config.DBName}
	o.exec(t, tablestest.Steps(t, migrations.Store, tables.MySQL{}, "")[0], "create user {schema} identified by 'secret'", "grant select, insert, update, delete on {schema}.* to {schema}")
	t.Cleanup(func() { o.exec(t, "drop user {schema}") })
	config.User, config.Passwd = o.schema, "secret"
	o.service = dbtest.OpenDB(t, d.SQLName, config.FormatDSN(), 1)
	return o
}

// olderSQLite has no privileges to take away.
func olderSQLite(t *testing.T, d dbtest.Driver) olderTables {
	t.Helper()
	db := dbtest.OpenDB(t, d.SQLName, filepath.Join(t.TempDir(), "test.db"), 1)
	o := olderTables{db, db, sqlstore.SQLite(), "main"}
	o.exec(t, tablestest.Steps(t, migrations.Store, tables.SQLite{}, "main.")[:3]...)
	return o
}

func testOlderTables(t *testing.T, d dbtest.Driver) {
	create := map[sqlstore.Dialect]func(*testing.T, dbtest.Driver) olderTables{
		sqlstore.PostgreSQL(): olderPostgreSQL, sqlstore.MySQL(): olderMySQL, sqlstore.SQLite(): olderSQLite,
	}[d.Dialect]
	o, ctx, log := create(t, d), t.Context(), logtest.Default()
	if o.service != o.owner {
		require.Error(t, sqlstore.Migrate(ctx, o.service, o.dialect, sqlstore.RequireLatest()))
		require.NoError(t, sqlstore.Migrate(ctx, o.service, o.dialect))
		require.Len(t, log.With(o.schema, "not updated", "denied"), 1)
	}
	logged, warned := len(log.With(o.schema, "failed events")), len(log.With(o.schema, "features are off"))
	store, err := sqltest.NewStore(ctx, o.service, o.dialect)
	require.NoError(t, err)
	command := func(args ...string) string {
		var out strings.Builder
		require.NoError(t, operator.Run(ctx, store, args, nil, &out))
		return out.String()
	}
	failure := idempotency.FailedEvent{Key: idempotency.Key{SubscriberID: "shipping", EventID: "3"}, Outcome: idempotency.Failed, Error: "out of paper"}
	o.exec(t, `insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at)
				values ('shipping', '1', '', '2020-01-01T00:00:00.000'), ('shipping', '2', '', '2020-01-01T00:00:00.000')`)

	existed, err := store.Forget(ctx, idempotency.Key{SubscriberID: "shipping", EventID: "1"})
	require.NoError(t, err)
	require.True(t, existed)
	deleted, err := store.Purge(ctx, "shipping", time.Hour)
	require.NoError(t, err)
	require.EqualValues(t, 1, deleted)
	require.NoError(t, store.SaveFailure(ctx, failure))
	_, err = store.ForgetFailure(ctx, failure.Key)
	require.NoError(t, err)
	_, err = store.Failed(ctx, "", 1)
	require.ErrorIs(t, err, errors.ErrUnsupported)
	require.Contains(t, command("status"), "Failed events aren't listed")
	require.Len(t, log.With(o.schema, "failed events"), logged+1)

	require.NoError(t, sqlstore.Migrate(ctx, o.owner, o.dialect, sqlstore.RequireLatest()))

	require.NoError(t, store.SaveFailure(ctx, failure))
	require.Contains(t, command("status"), "out of paper", "without a restart")
	_, err = sqltest.NewStore(ctx, o.service, o.dialect)
	require.NoError(t, err)
	require.Len(t, log.With(o.schema, "features are off"), warned+1)
}

// testMigrateWithoutTheIndexPrivilege has the privileges that were enough to create version 4.
func testMigrateWithoutTheIndexPrivilege(t *testing.T, d dbtest.Driver) {
	o := olderMySQL(t, d)
	o.exec(t, "drop table idempotency_schema, idempotency_call", "grant create on {schema}.* to {schema}")

	require.NoError(t, sqlstore.Migrate(t.Context(), o.service, o.dialect))

	_, err := sqltest.NewStore(t.Context(), o.service, o.dialect)
	require.NoError(t, err)
}

// testCreateParkingWithoutReadingIt has grants on single tables, which cannot include those that do not exist yet.
func testCreateParkingWithoutReadingIt(t *testing.T, d dbtest.Driver) {
	o := olderMySQL(t, d)
	o.exec(t, "revoke all on {schema}.* from {schema}", "grant create on {schema}.* to {schema}")
	for _, table := range []string{"schema", "claim", "produced_message", "call"} {
		o.exec(t, "grant select, insert, update, delete on idempotency_"+table+" to {schema}")
	}
	store, err := sqltest.NewStore(t.Context(), o.service, o.dialect)
	require.NoError(t, err)

	require.NoError(t, parking.Migrate(t.Context(), store))

	require.Zero(t, dbtest.SelectInt(t, o.owner, "select count(*) from idempotency_parked"))
}

// testMigrateLeavesTimeForTheStart holds the table of calls as a dump does.
func testMigrateLeavesTimeForTheStart(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		o, log := olderMySQL(t, d), logtest.Default()
		dump, err := o.service.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		defer func() { _ = dump.Rollback() }()
		_, err = dump.ExecContext(t.Context(), "select * from idempotency_call")
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
		defer cancel()

		require.NoError(t, sqlstore.Migrate(ctx, o.owner, o.dialect))

		_, err = sqltest.NewStore(ctx, o.owner, o.dialect)
		require.NoError(t, err)
		require.Len(t, log.With(o.schema, "the index of open calls"), 1)
	})
}
