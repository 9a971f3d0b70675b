package tables

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

var logs = logtest.Default()

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// database is a pool that leads to a schema of its own.
type database struct {
	*sql.DB
	schema string
}

func openDB(t *testing.T, settings map[string]string) *sql.DB {
	t.Helper()
	config := pgtest.Config(t, 1).ConnConfig
	for name, value := range settings {
		config.RuntimeParams[name] = value
	}
	config.Database = cmp.Or(settings["database"], config.Database)
	db := stdlib.OpenDB(*config)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

func setup(t *testing.T) database {
	t.Helper()
	return database{openDB(t, nil), pgtest.Schema(t)}
}

func (db database) exec(t *testing.T, statement string) {
	t.Helper()
	_, err := db.ExecContext(t.Context(), strings.ReplaceAll(statement, "{schema}", db.schema))
	require.NoError(t, err)
}

func (db database) query(t *testing.T, query string, to any) {
	t.Helper()
	require.NoError(t, db.QueryRowContext(t.Context(), strings.ReplaceAll(query, "{schema}", db.schema)).Scan(to))
}

func (db database) migrate(ctx context.Context) error {
	return PostgreSQL{}.Migrate(ctx, db.DB, db.schema)
}

// addColumn takes a step that needs the table of claims for itself.
func (db database) addColumn(ctx context.Context) error {
	next := PostgreSQL{}.latest() + 1
	return MigrateTable(ctx, db.DB, db.schema, claimTable, next, func(schema string) []string {
		return append(Steps("postgresql", schema), fmt.Sprintf("alter table %[1]s add column note text; comment on table %[1]s is 'schema version %[2]d'", schema+claimTable, next))
	})
}

func (db database) open(t *testing.T) (*Tables, error) {
	t.Helper()
	return Open(t.Context(), PostgreSQL{}, func(do func(db *sql.DB) error) error { return do(db.DB) }, Config{Schema: db.schema}, nil)
}

func migrated(t *testing.T) (database, *Tables) {
	t.Helper()
	db := setup(t)
	require.NoError(t, db.migrate(t.Context()))
	tables, err := db.open(t)
	require.NoError(t, err)
	return db, tables
}

// hold leaves a claim uncommitted until release, as a slow handler does.
func (db database) hold(t *testing.T) (release func()) {
	t.Helper()
	tx, err := db.BeginTx(context.Background(), nil)
	require.NoError(t, err)
	t.Cleanup(func() { _ = tx.Rollback() })
	_, err = tx.ExecContext(t.Context(), "insert into "+db.schema+".idempotency_claim (subscriber_id, event_id, topic) values ('slow', 'handler', '')")
	require.NoError(t, err)
	return func() { require.NoError(t, tx.Commit()) }
}

// requireClaims requires that claims do not wait for longer than a moment.
func (db database) requireClaims(t *testing.T) {
	t.Helper()
	for i := range 5 {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		_, err := db.ExecContext(ctx, "insert into "+db.schema+".idempotency_claim (subscriber_id, event_id, topic) values ('quick', $1, '') on conflict do nothing", fmt.Sprint(i))
		cancel()
		require.NoError(t, err)
	}
}

func (db database) requireLockWait(t *testing.T) {
	t.Helper()
	require.Eventually(t, func() bool {
		var isWaiting bool
		db.query(t, "select exists (select from pg_stat_activity where wait_event_type = 'Lock' and query like '%{schema}%' and pid <> pg_backend_pid())", &isWaiting)
		return isWaiting
	}, 10*time.Second, 5*time.Millisecond)
}

// unversioned are the tables as they were before they had versions.
const unversioned = `
	create table {schema}.idempotency_claim (
		subscriber_id text collate "C" not null, event_id text collate "C" not null, claimed_at timestamptz not null default now(),
		topic text not null, fingerprint bytea, primary key (subscriber_id, event_id));
	create table {schema}.idempotency_produced_message (
		subscriber_id text collate "C" not null, event_id text collate "C" not null, position integer not null,
		uuid text not null, metadata bytea not null, payload bytea not null, primary key (subscriber_id, event_id, position));
	create index idempotency_claim_claimed_at on {schema}.idempotency_claim (claimed_at);
	insert into {schema}.idempotency_claim (subscriber_id, event_id, topic) values ('shipping', '1', 'orders')`

func TestMigrate(t *testing.T) {
	t.Parallel()

	t.Run("ManyInstancesAtOnce", func(t *testing.T) {
		t.Parallel()
		for _, before := range []string{"drop schema {schema}", unversioned} {
			db := setup(t)
			db.exec(t, before)
			errs := make(chan error, 5)
			for range cap(errs) {
				go func() { errs <- db.migrate(t.Context()) }()
			}
			for range cap(errs) {
				require.NoError(t, <-errs)
			}

			_, err := db.open(t)
			require.NoError(t, err)
		}
	})

	t.Run("UnversionedTablesWhileClaiming", func(t *testing.T) {
		t.Parallel()
		db := setup(t)
		db.exec(t, unversioned)
		release := db.hold(t)
		done := make(chan error, 1)
		go func() { done <- db.migrate(t.Context()) }()
		db.requireLockWait(t) // for the slow handler, to build an index

		db.requireClaims(t)

		release()
		require.NoError(t, <-done)
		tables, err := db.open(t)
		require.NoError(t, err)
		record, err := tables.Lookup(t.Context(), idempotency.Key{SubscriberID: "shipping", EventID: "1"})
		require.NoError(t, err)
		require.NotNil(t, record)
		var indexes string
		db.query(t, "select string_agg(indexname, ' ' order by indexname) from pg_indexes where schemaname = '{schema}' and tablename = 'idempotency_claim'", &indexes)
		require.Equal(t, "idempotency_claim_age idempotency_claim_pkey", indexes)
	})

	t.Run("StepThatLocksGivesWay", func(t *testing.T) {
		t.Parallel()
		db, _ := migrated(t)
		release := db.hold(t)
		done := make(chan error, 1)
		go func() {
			done <- db.addColumn(t.Context())
		}()
		db.requireLockWait(t)

		db.requireClaims(t)

		release()
		require.NoError(t, <-done)
		db.exec(t, "select note from {schema}.idempotency_claim")
	})

	t.Run("TimeoutsOfTheRole", func(t *testing.T) {
		t.Parallel()
		db := setup(t)
		db.exec(t, unversioned+`; create index idempotency_claim_age on {schema}.idempotency_claim (topic);
			update pg_index set indisvalid = false where indexrelid = '{schema}.idempotency_claim_age'::regclass -- as after an interrupted build`)
		release := db.hold(t)
		done := make(chan error, 1)
		service := database{openDB(t, map[string]string{"statement_timeout": "500", "lock_timeout": "500", "idle_in_transaction_session_timeout": "500"}), db.schema}
		service.SetMaxOpenConns(2)
		go func() { done <- service.migrate(t.Context()) }()

		require.Eventually(t, func() bool {
			var isPast bool
			db.query(t, `select exists (select from pg_stat_activity where wait_event_type = 'Lock' and query like '%{schema}%'
				and pid <> pg_backend_pid() and clock_timestamp() - query_start > interval '1 second')`, &isPast)
			return isPast || len(done) > 0
		}, 30*time.Second, 20*time.Millisecond)
		release()

		require.NoError(t, <-done)
		require.Empty(t, db.invalidIndexes(t))
		for range 2 {
			var timeout string
			service.query(t, "select current_setting('statement_timeout')", &timeout)
			require.Equal(t, "500ms", timeout, "the session keeps its timeouts")
		}
	})

	t.Run("RepairsAnInvalidIndex", func(t *testing.T) {
		t.Parallel()
		db, _ := migrated(t)
		db.exec(t, "update pg_index set indisvalid = false where indexrelid = '{schema}.idempotency_claim_age'::regclass")
		require.NotEmpty(t, db.invalidIndexes(t))

		require.NoError(t, db.migrate(t.Context()))

		require.Empty(t, db.invalidIndexes(t))
	})

	t.Run("UpToDateIsOnlyRead", func(t *testing.T) {
		t.Parallel()
		db, _ := migrated(t)
		db.exec(t, "grant usage on schema {schema} to pg_monitor")
		lock, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		defer func() { _ = lock.Rollback() }()
		_, err = lock.ExecContext(t.Context(), "lock table "+db.schema+".idempotency_claim")
		require.NoError(t, err)

		db.DB = openDB(t, map[string]string{"role": "pg_monitor", "lock_timeout": "1"})

		require.NoError(t, db.migrate(t.Context()))
	})

	t.Run("ContextEndsTheWait", func(t *testing.T) {
		t.Parallel()
		db := setup(t)
		lock, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		defer func() { _ = lock.Rollback() }()
		_, err = lock.ExecContext(t.Context(), "select pg_advisory_xact_lock(hashtextextended($1, 0))", db.schema+".idempotency")
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		defer cancel()

		require.Error(t, db.migrate(ctx))
	})

	t.Run("PoolOfOneConnection", func(t *testing.T) {
		t.Parallel()
		db := setup(t)
		db.exec(t, unversioned)
		db.SetMaxOpenConns(1)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		require.ErrorContains(t, db.migrate(ctx), "two connections")
	})

	t.Run("NamesAreQuoted", func(t *testing.T) {
		t.Parallel()
		for _, suffix := range []string{" Upper Case", `quo"te`, "'; drop table x; --", "ünïcödé", `\`} {
			db := setup(t)
			name := db.schema[:20] + suffix
			quoted := `"` + strings.ReplaceAll(name, `"`, `""`) + `"`
			t.Cleanup(func() { _, _ = db.ExecContext(context.Background(), "drop schema if exists "+quoted+" cascade") }) // before the pool is closed
			db.schema = name

			require.NoError(t, db.migrate(t.Context()))
			tables, err := db.open(t)

			require.NoError(t, err)
			_, err = tables.Stats(t.Context())
			require.NoError(t, err)
		}
	})
}

func (db database) invalidIndexes(t *testing.T) (names string) {
	t.Helper()
	db.query(t, "select coalesce(string_agg(indexrelid::regclass::text, ' '), '') from pg_index where not indisvalid and indrelid = '{schema}.idempotency_claim'::regclass", &names)
	return names
}

func TestOpen(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		change   string
		settings map[string]string
		says     string
	}{
		"NoTables":       {change: "drop table {schema}.idempotency_claim", says: "version 0, and 4 is needed; run Migrate"},
		"OldTables":      {change: "comment on table {schema}.idempotency_claim is 'watermill-idempotency, schema version 1'", says: "version 1, and 4 is needed"},
		"NoPrimaryKey":   {change: "alter table {schema}.idempotency_claim drop constraint idempotency_claim_pkey", says: "ON CONFLICT"},
		"MissingTable":   {change: "drop table {schema}.idempotency_produced_message", says: "idempotency_produced_message"},
		"MissingColumn":  {change: "alter table {schema}.idempotency_claim drop column topic", says: "topic"},
		"UnloggedTables": {change: "alter table {schema}.idempotency_claim set unlogged", says: "set logged"},
		"NoPrivilege":    {change: "grant usage on schema {schema} to pg_monitor", settings: map[string]string{"role": "pg_monitor"}, says: "permission denied for table"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			db, _ := migrated(t)
			db.exec(t, test.change)
			db.DB = openDB(t, test.settings)

			_, err := db.open(t)

			require.ErrorIs(t, err, idempotency.ErrSetup)
			require.ErrorContains(t, err, test.says)
		})
	}

	t.Run("RowLevelSecurity", func(t *testing.T) {
		t.Parallel()
		const forAll = "create policy a on {schema}.idempotency_claim using (true);"
		for policies, says := range map[string]string{
			"": "idempotency_claim on insert",
			"create policy a on {schema}.idempotency_claim for insert with check (true); create policy b on {schema}.idempotency_claim for select using (true)": "on delete",
			"create policy a on {schema}.idempotency_claim using (subscriber_id = current_setting('tenant'))":                                                   "idempotency_claim on insert",
			"create policy a on {schema}.idempotency_claim to pg_read_server_files using (true)":                                                                "idempotency_claim on insert",
			forAll + "create policy b on {schema}.idempotency_claim as restrictive for select using (topic = '')":                                               "idempotency_claim on select",
			forAll: "",
		} {
			db, _ := migrated(t)
			db.exec(t, "grant usage on schema {schema} to pg_monitor; grant select, insert, delete on all tables in schema {schema} to pg_monitor;"+
				"alter table {schema}.idempotency_claim enable row level security;"+policies)
			_, err := db.open(t)
			require.NoError(t, err)
			require.Empty(t, logs.With(db.schema), "the owner sees all rows")
			db.DB = openDB(t, map[string]string{"role": "pg_monitor"})

			_, err = db.open(t)

			require.NoError(t, err)
			if says == "" {
				require.Empty(t, logs.With(db.schema))
				continue
			}
			require.Len(t, logs.With(db.schema, "ERROR", says), 1)
		}
	})

	t.Run("NewerTables", func(t *testing.T) {
		t.Parallel()
		db, _ := migrated(t)
		db.exec(t, "comment on table {schema}.idempotency_claim is 'watermill-idempotency, schema version 99'; alter table {schema}.idempotency_claim add note text")

		require.NoError(t, db.migrate(t.Context()))
		_, err := db.open(t)

		require.NoError(t, err)
	})

	t.Run("NoServer", func(t *testing.T) {
		t.Parallel()
		db := setup(t)
		config := pgtest.Config(t, 1).ConnConfig
		config.Port = 1
		db.DB = stdlib.OpenDB(*config)
		defer func() { require.NoError(t, db.Close()) }()

		_, err := db.open(t)

		require.Error(t, err)
		require.NotErrorIs(t, err, idempotency.ErrSetup)
	})
}

// insert inserts n claims that were made age ago.
func (db database) insert(t *testing.T, prefix string, n int, age time.Duration) {
	t.Helper()
	_, err := db.ExecContext(t.Context(), "insert into "+db.schema+".idempotency_claim (subscriber_id, event_id, claimed_at, topic)"+
		" select $1::text, $2::text || i, now() - make_interval(secs => $3) - i * interval '1 microsecond', 'orders' from generate_series(1, $4::int) i",
		"shipping", prefix, age.Seconds(), n)
	require.NoError(t, err)
}

const day = 24 * time.Hour

func TestPurge(t *testing.T) {
	t.Parallel()

	t.Run("DeletesInSmallTransactions", func(t *testing.T) {
		t.Parallel()
		db, tables := migrated(t)
		db.insert(t, "old", 2500, 8*day)
		db.insert(t, "young", 10, 6*day)
		db.exec(t, `create table {schema}.batch (claims int);
			create function {schema}.record() returns trigger language plpgsql as $$ begin insert into {schema}.batch select count(*) from gone; return null; end $$;
			create trigger record after delete on {schema}.idempotency_claim referencing old table as gone for each statement execute function {schema}.record()`)

		deleted, err := tables.Purge(t.Context(), "shipping", 7*day)

		require.NoError(t, err)
		require.EqualValues(t, 2500, deleted)
		var batches string
		db.query(t, "select string_agg(claims::text, ' ' order by claims) from {schema}.batch", &batches)
		require.Equal(t, "500 1000 1000", batches)
	})

	t.Run("CountsWhatIsDeletedBeforeAnError", func(t *testing.T) {
		t.Parallel()
		db, tables := migrated(t)
		db.insert(t, "old", 2500, 8*day)
		db.exec(t, `create function {schema}.kill() returns trigger language plpgsql as $$ begin
				if (select count(*) from {schema}.idempotency_claim) < 1000 then perform pg_terminate_backend(pg_backend_pid()); end if; return null; end $$;
			create trigger kill after delete on {schema}.idempotency_claim for each statement execute function {schema}.kill()`)

		deleted, err := tables.Purge(t.Context(), "shipping", 7*day)

		require.Error(t, err)
		require.EqualValues(t, 1000, deleted)
		db.exec(t, "drop trigger kill on {schema}.idempotency_claim")
		deleted, err = tables.Purge(t.Context(), "shipping", 7*day)
		require.NoError(t, err)
		require.EqualValues(t, 1500, deleted)
	})

	t.Run("ClaimsDoNotWaitForIt", func(t *testing.T) {
		t.Parallel()
		db, tables := migrated(t)
		db.insert(t, "old", 10, 8*day)
		db.exec(t, `create function {schema}.wait() returns trigger language plpgsql as $$ begin perform pg_advisory_xact_lock(hashtext('{schema}')); return null; end $$;
			create trigger wait after delete on {schema}.idempotency_claim for each statement execute function {schema}.wait()`)
		gate, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		_, err = gate.ExecContext(t.Context(), "select pg_advisory_xact_lock(hashtext($1))", db.schema)
		require.NoError(t, err)
		done := make(chan error, 1)
		go func() {
			_, err := tables.Purge(t.Context(), "shipping", 7*day)
			done <- err
		}()
		require.Eventually(t, func() bool {
			var isWaiting bool
			db.query(t, "select exists (select from pg_locks where locktype = 'advisory' and not granted and objid = hashtext('{schema}')::bigint & 4294967295)", &isWaiting)
			return isWaiting
		}, 10*time.Second, 5*time.Millisecond)

		db.requireClaims(t)

		require.NoError(t, gate.Rollback())
		require.NoError(t, <-done)
	})
}

// TestRollingDeployment migrates from the first tables to the newest, while an instance of the first version makes claims and a
// handler takes long.
func TestRollingDeployment(t *testing.T) {
	t.Parallel()
	db := setup(t)
	db.exec(t, unversioned)
	old := database{openDB(t, nil), db.schema}
	claims, longest := 0, time.Duration(0)
	claim := func() { // as the first version does
		began := time.Now()
		old.exec(t, fmt.Sprintf(`insert into {schema}.idempotency_claim (subscriber_id, event_id, topic, fingerprint) values ('old', '%d', '', null)
			on conflict (subscriber_id, event_id) do nothing returning xmin::text`, claims))
		longest = max(longest, time.Since(began))
		claims++
	}

	for _, step := range []func() error{
		func() error { return db.migrate(t.Context()) },
		func() error { // which may come one day
			return db.addColumn(t.Context())
		},
	} {
		release, done := db.hold(t), make(chan error, 1)
		go func() { done <- step() }()
		for began := time.Now(); time.Since(began) < time.Second; {
			claim()
		}
		require.Empty(t, done, "the step did not meet the handler")
		release()
		for len(done) == 0 {
			claim()
		}
		require.NoError(t, <-done)
		db.exec(t, "delete from {schema}.idempotency_claim where subscriber_id = 'slow'")
	}

	t.Logf("the longest of %d claims took %v", claims, longest)
	require.Less(t, longest, 2*time.Second, "half a second, and what a busy machine adds")
	tables, err := db.open(t)
	require.NoError(t, err)
	err = db.QueryRowContext(t.Context(), tables.Claim, "old", "1", "", nil).Scan(new(string))
	require.ErrorIs(t, err, sql.ErrNoRows, "the old version has processed it")
}
