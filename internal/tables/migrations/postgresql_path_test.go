package migrations_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
)

// TestSearchPath needs a schema public of its own. Its subtests take turns in one database, which is slow to create.
func TestSearchPath(t *testing.T) {
	t.Parallel()
	name := pgtest.Database(t, "")
	connect := func(t *testing.T, path, role string) tablestest.DB {
		t.Helper()
		return tablestest.DB{DB: tablestest.Pool(t, map[string]string{"database": name, "search_path": path, "role": role})}
	}
	admin := connect(t, "public", "none")
	// start returns the schemas that the store and an outbox use.
	start := func(t *testing.T, db tablestest.DB) string {
		t.Helper()
		require.NoError(t, migrations.Migrate(t.Context(), tables.PostgreSQL{}, db.DB, tables.Config{}))
		store, err := db.Open(t)
		require.NoError(t, err)
		require.NoError(t, migrations.Outbox.Migrate(t.Context(), tables.PostgreSQL{}, db.DB, tables.Config{}))
		outbox, err := migrations.FindOnPostgreSQL(t.Context(), db.DB, logs.Slog(), "", migrations.Outbox)
		require.NoError(t, err)
		require.Equal(t, store.Tables.Schema, outbox)
		return strings.TrimSuffix(outbox, ".")
	}
	run := func(name string, test func(t *testing.T)) {
		admin.Execute(t, `do $$ declare name text; begin
			for name in select nspname from pg_namespace where nspname !~ '^pg_|^information_schema'
			loop execute format('drop schema %I cascade', name); end loop; end $$; create schema public; grant all on schema public to public`)
		t.Run(name, test)
	}
	const odd = `"My, ""o'dd"" Shop"`
	inPublic := strings.Join(tablestest.Steps(t, migrations.Store, tables.PostgreSQL{}, "public."), "")

	for name, test := range map[string]struct{ before, path, role, appears, want string }{
		"CreatesTheSchema":       {"", "shop", "none", "shop", "shop"},
		"CreatesItBeforePublic":  {"", `"$user", SHOP,public`, "none", "shop", "shop"},
		"CreatesAnOddName":       {"", odd + ", public", "none", odd, odd},
		"MayNotCreateIt":         {"", "shop, public", "pg_monitor", "shop authorization pg_monitor", "public"},
		"SchemaOfTheRole":        {"", `"$user", public`, "none", "authorization current_user", "public"},
		"EmptyPath":              {"", `""`, "none", "shop", "public"},
		"KeepsOlderTables":       {inPublic, "shop, public", "none", "shop", "public"},
		"KeepsThemOutsideOfPath": {inPublic, "shop", "none", "shop", "public"},
		"KeepsThemForAnOddName":  {inPublic, "shop, " + odd + ", public", "none", odd, "public"},
		"NewTenantHasItsOwn":     {inPublic + "create schema acme", "acme, public", "none", "shop", "acme"},
	} {
		run(name, func(t *testing.T) {
			admin.Execute(t, "select;"+test.before)
			db := connect(t, test.path, test.role)
			require.Equal(t, test.want, start(t, db))

			admin.Execute(t, "create schema if not exists "+test.appears)

			require.Equal(t, test.want, start(t, db))
		})
	}

	for name, owner := range map[string]func(t *testing.T, db tablestest.DB) error{
		"OwnerOnlyMigrates": func(t *testing.T, db tablestest.DB) error { return db.Migrate(t.Context()) },
		"OwnerOnlyOpens":    func(t *testing.T, db tablestest.DB) error { _, err := db.Open(t); return err },
	} {
		run(name, func(t *testing.T) {
			admin.Execute(t, inPublic+"grant all on all tables in schema public to pg_monitor")
			require.NoError(t, owner(t, connect(t, "shop, public", "none")))
			admin.Execute(t, "create schema shop authorization pg_monitor")

			store, err := connect(t, "shop, public", "pg_monitor").Open(t)

			require.NoError(t, err)
			require.Equal(t, "public.", store.Tables.Schema)
		})
	}

	run("RoleWithoutAGrantHasItsOwn", func(t *testing.T) {
		start(t, connect(t, "public", "pg_monitor"))
		admin.Execute(t, "create schema authorization current_user")

		require.NotEqual(t, "public", start(t, connect(t, `"$user", public`, "none")))
	})

	// A new tenant in the same group looks the same, so only a grant by name keeps the tables.
	for test, grantee := range map[string]string{"GrantToAGroup": "pg_monitor", "GrantToAll": "public"} {
		run(test, func(t *testing.T) {
			start(t, admin)
			role := name + "_member"
			admin.Execute(t, "create role "+role+" in role pg_monitor")
			defer admin.Execute(t, "drop owned by "+role+"; drop role "+role)
			admin.Execute(t, "grant all on all tables in schema public to "+grantee+"; create schema authorization "+role)
			db := connect(t, `"$user", public`, role)

			_, err := db.Open(t)
			require.ErrorContains(t, err, "is in schema public")
			require.ErrorContains(t, err, "run idempotency migrate only for a new service")

			admin.Execute(t, "grant insert on all tables in schema public to "+role)
			require.Equal(t, "public", start(t, db))
		})
	}

	run("SaysWhenItCannotKeepThem", func(t *testing.T) {
		start(t, admin)
		admin.Execute(t, "grant all on all tables in schema public to pg_monitor")
		db := connect(t, name+", public", "pg_monitor")

		require.Equal(t, "public", start(t, db))
		require.Len(t, logs.With("ERROR", claimTable, "skipped="+name), 1)

		admin.Execute(t, "create schema "+name+" authorization pg_monitor")
		_, err := db.Open(t)
		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, "is in schema public")
		start(t, db)
		require.Len(t, logs.With(claimTable, "new="+name, "hidden=public"), 1)
	})
}
