package migrations

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/uptrace/bun"
	"github.com/uptrace/bun/dialect/mysqldialect"
	"github.com/uptrace/bun/dialect/pgdialect"
	"github.com/uptrace/bun/dialect/sqlitedialect"
	"github.com/uptrace/bun/migrate"

	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
)

func TestGuideKeepsBunAwayFromTheTables(t *testing.T) {
	t.Parallel()
	advice := manualtest.Find(t, `WithExcludeTable\("(.*?)"\)`)
	autoMigrate := func(excluded ...string) (d database, before []string) {
		d = newPostgreSQL(t).open(t)
		before = d.tables(t)
		d.exec(t, insertClaim)
		auto, err := migrate.NewAutoMigrator(bun.NewDB(d.DB, pgdialect.New()), migrate.WithSchemaName(d.schema),
			migrate.WithExcludeTable(excluded...), migrate.WithMigrationsDirectoryAuto(t.TempDir()))
		require.NoError(t, err)
		d.exec(t, "create table without_model (id text)")
		_, err = auto.Migrate(t.Context())
		require.NoError(t, err)
		require.Empty(t, d.column(t, "select tablename from pg_tables where schemaname = current_schema() and tablename = 'without_model'"))
		return d, before
	}

	control, _ := autoMigrate()
	advised, before := autoMigrate(advice)

	require.Empty(t, control.column(t, "select tablename from pg_tables where schemaname = current_schema() and tablename like 'idempotency%'"))
	require.Equal(t, before, advised.tables(t))
	require.Equal(t, []string{"O-104"}, advised.column(t, "select event_id from idempotency_claim"))
}

func TestBunAppliesTheFileBesideMigrationsInGo(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		create  func(*testing.T) database
		connect func(*testing.T, database) *bun.DB
	}{
		"PostgreSQL": {newPostgreSQL, func(_ *testing.T, d database) *bun.DB { return bun.NewDB(d.DB, pgdialect.New()) }},
		"SQLite":     {newSQLite, func(_ *testing.T, d database) *bun.DB { return bun.NewDB(d.DB, sqlitedialect.New()) }},
		"MySQL": {newMySQL, func(t *testing.T, d database) *bun.DB {
			return bun.NewDB(commandtest.OpenDB(t, "mysql", d.source+"&multiStatements=true"), mysqldialect.New())
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d, dir := c.create(t), t.TempDir()
			for name, text := range map[string]string{"1_label.up.sql": "create table label (id text);", "2_seed.go": "package migrations"} {
				require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
			}
			d.writeMigrations(t, dir)
			migrations := migrate.NewMigrations()
			migrations.Add(migrate.Migration{Name: "2", Comment: "seed"})
			require.NoError(t, migrations.Discover(os.DirFS(dir)))
			migrator := migrate.NewMigrator(c.connect(t, d), migrations)
			require.NoError(t, migrator.Init(t.Context()))

			applied, err := migrator.Migrate(t.Context())

			require.NoError(t, err)
			require.Len(t, applied.Migrations, 3)
			require.Equal(t, c.create(t).open(t).tables(t), d.tables(t))
		})
		t.Run(name+"/Upgrade", func(t *testing.T) {
			t.Parallel()
			d, dir := c.create(t), t.TempDir()
			require.NoError(t, os.WriteFile(filepath.Join(dir, "00001_idempotency.up.sql"), d.version6(t), 0o600))
			d.writeMigrations(t, dir)
			migrations := migrate.NewMigrations()
			require.NoError(t, migrations.Discover(os.DirFS(dir)))
			migrator := migrate.NewMigrator(c.connect(t, d), migrations)
			require.NoError(t, migrator.Init(t.Context()))

			_, err := migrator.Migrate(t.Context())

			require.NoError(t, err)
			require.Equal(t, c.create(t).open(t).tables(t), d.tables(t))
		})
	}
}
