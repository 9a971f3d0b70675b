// Package atlas tests the advice of the guide on ORMs with the engine of Atlas. The go command cannot install Atlas's own command.
package atlas

import (
	"database/sql"
	"encoding/json"
	"net/url"
	"testing"

	"ariga.io/atlas/sql/migrate"
	"ariga.io/atlas/sql/postgres"
	"ariga.io/atlas/sql/schema"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// allTables counts those of the store, of parking and of one outbox.
const allTables = 9

func TestSchemaApply(t *testing.T) {
	t.Parallel()
	var advice []string
	require.NoError(t, json.Unmarshal([]byte(manualtest.Find(t, `(?m)^exclude = (.*)`)), &advice))
	for name, c := range map[string]struct {
		exclude     []string
		namesSchema bool
		want        int
	}{
		"Control/Schema": {nil, true, 0}, "Control/Database": {nil, false, 0},
		"Advice/Schema": {advice, true, allTables}, "Advice/Database": {advice, false, allTables},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db, driver := newDatabase(t)
			_, err := sqlstore.Open(t.Context(), db, sqlstore.PostgreSQL())
			require.NoError(t, err)
			require.NoError(t, outbox.Migrate(t.Context(), db, outbox.WithName("mail")))
			// Atlas must still see this column, or it would add it again.
			_, err = db.ExecContext(t.Context(), "create table label (idempotency_key text)")
			require.NoError(t, err)

			current, err := driver.InspectRealm(t.Context(), &schema.InspectRealmOption{Exclude: c.exclude})
			if c.namesSchema {
				var public *schema.Schema
				public, err = driver.InspectSchema(t.Context(), "public", &schema.InspectOptions{Exclude: c.exclude})
				require.NoError(t, err)
				current = public.Realm
			}
			require.NoError(t, err)
			changes, err := driver.RealmDiff(current, models())
			require.NoError(t, err)
			require.NoError(t, driver.ApplyChanges(t.Context(), changes))

			requireTables(t, db, c.want)
		})
	}
}

func TestMigrateDiff(t *testing.T) {
	t.Parallel()
	// The engine doesn't know about functions, so it can't test the guide's drop_func.
	require.Regexp(t, `drop_table += true`, manualtest.Find(t, `skip {\n([^}]*\n)`))
	advice := []schema.Change{&schema.DropTable{}}
	for want, skipped := range map[int][]schema.Change{0: nil, allTables: advice} {
		db, driver := newDatabase(t)
		path := t.TempDir()
		dir, err := migrate.NewLocalDir(path)
		require.NoError(t, err)
		require.NoError(t, sqlstore.WriteMigrations(path, sqlstore.PostgreSQL(), sqlstore.WithOutboxMigration("mail")))
		sum, err := dir.Checksum()
		require.NoError(t, err)
		require.NoError(t, migrate.WriteSumFile(dir, sum))
		_, dev := newDatabase(t)

		plan, err := migrate.NewPlanner(dev, dir, migrate.PlanWithDiffOptions(schema.DiffSkipChanges(skipped...))).
			PlanSchema(t.Context(), "label", migrate.Realm(models()))
		require.NoError(t, err)
		executor, err := migrate.NewExecutor(driver, dir, migrate.NopRevisionReadWriter{})
		require.NoError(t, err)
		require.NoError(t, executor.ExecuteN(t.Context(), 0))
		for _, change := range plan.Changes {
			_, err := db.ExecContext(t.Context(), change.Cmd)
			require.NoError(t, err)
		}

		requireTables(t, db, want)
	}
}

func newDatabase(t *testing.T) (*sql.DB, migrate.Driver) {
	t.Helper()
	address, err := url.Parse(pgtest.URL(t))
	require.NoError(t, err)
	address.Path = pgtest.Database(t, "")
	db := commandtest.OpenDB(t, "pgx", address.String())
	driver, err := postgres.Open(db)
	require.NoError(t, err)
	return db, driver
}

func models() *schema.Realm {
	label := schema.NewTable("label").AddColumns(schema.NewNullStringColumn("idempotency_key", "text"), schema.NewNullStringColumn("carrier", "text"))
	return schema.NewRealm(schema.New("public").AddTables(label))
}

// requireTables checks that the models were applied, and counts the tables of the library.
func requireTables(t *testing.T, db *sql.DB, want int) {
	t.Helper()
	var labels, tables int
	require.NoError(t, db.QueryRowContext(t.Context(),
		"select count(carrier), (select count(*) from pg_tables where tablename like 'idempotency%') from label").Scan(&labels, &tables))
	require.Equal(t, want, tables)
}
