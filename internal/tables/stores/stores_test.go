package stores_test

import (
	"testing"

	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
)

var logs = logtest.Default()

func TestMain(m *testing.M) { leaktest.Main(m) }

func TestOpen(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		change   string
		settings map[string]string
		says     string
	}{
		"NoTables":       {change: "drop table {schema}.idempotency_claim", says: "idempotency_claim does not exist"},
		"OldTables":      {change: "comment on table {schema}.idempotency_claim is 'watermill-idempotency, schema version 1'", says: "version 1 and need upgrading to version 8"},
		"NoPrimaryKey":   {change: "alter table {schema}.idempotency_claim drop constraint idempotency_claim_pkey", says: "ON CONFLICT"},
		"MissingTable":   {change: "drop table {schema}.idempotency_produced_message", says: "idempotency_produced_message"},
		"MissingColumn":  {change: "alter table {schema}.idempotency_claim drop column topic", says: "topic"},
		"UnloggedTables": {change: "alter table {schema}.idempotency_claim set unlogged", says: "set logged"},
		"NoPrivilege":    {change: "grant usage on schema {schema} to pg_monitor", settings: map[string]string{"role": "pg_monitor"}, says: "permission denied for table"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db, _ := tablestest.Migrated(t)
			db.Execute(t, test.change)
			db.DB = tablestest.Pool(t, test.settings)

			_, err := db.Open(t)

			require.ErrorIs(t, err, idempotency.ErrSetup)
			require.ErrorContains(t, err, test.says)
		})
	}

	t.Run("RowLevelSecurity", func(t *testing.T) {
		t.Parallel()
		const forAll = "create policy a on {schema}.idempotency_claim using (true);"
		for policies, says := range map[string]string{
			"": "idempotency_claim in insert statements",
			"create policy a on {schema}.idempotency_claim for insert with check (true); create policy b on {schema}.idempotency_claim for select using (true)": "in delete statements",
			"create policy a on {schema}.idempotency_claim using (subscriber_id = current_setting('tenant'))":                                                   "idempotency_claim in insert statements",
			"create policy a on {schema}.idempotency_claim to pg_read_server_files using (true)":                                                                "idempotency_claim in insert statements",
			forAll + "create policy b on {schema}.idempotency_claim as restrictive for select using (topic = '')":                                               "idempotency_claim in select statements",
			forAll: "",
		} {
			db, _ := tablestest.Migrated(t)
			db.Execute(t, "grant usage on schema {schema} to pg_monitor; grant select, insert, delete on all tables in schema {schema} to pg_monitor;"+
				"alter table {schema}.idempotency_claim enable row level security;"+policies)
			_, err := db.Open(t)
			require.NoError(t, err)
			require.Empty(t, logs.With(db.Schema), "the owner sees all rows")
			db.DB = tablestest.Pool(t, map[string]string{"role": "pg_monitor"})

			_, err = db.Open(t)

			require.NoError(t, err)
			if says == "" {
				require.Empty(t, logs.With(db.Schema))
				continue
			}
			require.Len(t, logs.With(db.Schema, "ERROR", says), 1)
		}
	})

	t.Run("NewerTables", func(t *testing.T) {
		t.Parallel()
		db, _ := tablestest.Migrated(t)
		db.Execute(t, "comment on table {schema}.idempotency_claim is 'watermill-idempotency, schema version 99'; alter table {schema}.idempotency_claim add note text")

		require.NoError(t, db.Migrate(t.Context()))
		_, err := db.Open(t)

		require.NoError(t, err)
	})

	t.Run("NoServer", func(t *testing.T) {
		t.Parallel()
		db := tablestest.New(t)
		config := pgtest.Config(t, 1).ConnConfig
		config.Host, config.Fallbacks = t.TempDir(), nil // has no socket
		db.DB = stdlib.OpenDB(*config)
		defer func() { require.NoError(t, db.Close()) }()

		_, err := db.Open(t)

		require.Error(t, err)
		require.NotErrorIs(t, err, idempotency.ErrSetup)
	})
}

// TestUnfamiliarServer opens tables on a server that calls itself by another name.
func TestUnfamiliarServer(t *testing.T) {
	t.Parallel()
	db, _ := tablestest.Migrated(t)
	require.Empty(t, logs.With("never tested", "PostgreSQL"))

	db.Execute(t, "create function {schema}.version() returns text language sql as $$ select 'CockroachDB CCL v25.2.0' $$")
	db.DB = tablestest.Pool(t, map[string]string{"search_path": db.Schema + ", pg_catalog"})
	_, err := db.Open(t)

	require.NoError(t, err)
	require.NotEmpty(t, logs.With("never tested", "CockroachDB CCL v25.2.0"))
}
