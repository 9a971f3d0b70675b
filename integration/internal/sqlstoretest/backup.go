package sqlstoretest

import (
	"context"
	"database/sql"
	"errors"
	"net/url"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// This test needs a real clock, because a simulated one stands still while the database waits.
func testUpgradeDuringABackup(t *testing.T, d dbtest.Driver) {
	db := firstTables(t, d)
	dbtest.ExecuteAll(t, db, oldClaim(d))
	backup := beginBackup(t, d, db)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	impatient := startOpen(ctx, d, db)
	impatient.log.Await(t, "still migrating the library's tables", "backup", "idempotency_claim")
	cancel()
	err := await.Receive(t, impatient.done)
	require.Regexp(t, "gave up migrating idempotency_claim.*wait for any backup", err)
	require.NotErrorIs(t, err, idempotency.ErrSetup)

	patient := startOpen(t.Context(), d, db)
	patient.log.Await(t, "still migrating the library's tables")
	// Without WAL, the backup itself blocks SQLite's writers.
	if !d.Is("SQLite") {
		dbtest.ExecuteAll(t, db, "insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at) values ('running', '1', '', now())")
	}
	require.Empty(t, patient.done)
	require.NoError(t, backup.Rollback())
	require.NoError(t, await.Receive(t, patient.done))
	requireWhole(t, patient.store)

	beginBackup(t, d, db)
	current := startOpen(t.Context(), d, db)
	require.NoError(t, await.Receive(t, current.done), "current tables don't wait for a backup")
	require.Empty(t, current.log.With("still migrating"))
}

// By default, mysqldump locks the tables against all writes, so even current tables have to wait.
func testStartDuringALockingBackup(t *testing.T, d dbtest.Driver) {
	db := d.Open(t).Pool
	backup, err := db.Conn(t.Context())
	require.NoError(t, err)
	unlock := sync.OnceFunc(func() {
		_, err := backup.ExecContext(context.WithoutCancel(t.Context()), "unlock tables")
		require.NoError(t, errors.Join(err, backup.Close()))
	})
	t.Cleanup(unlock)
	_, err = backup.ExecContext(t.Context(), "lock tables idempotency_claim read, idempotency_produced_message read")
	require.NoError(t, err)

	start := startOpen(t.Context(), d, db)

	start.log.Await(t, "still waiting to write to the library's tables", "--single-transaction")
	unlock()
	require.NoError(t, await.Receive(t, start.done))
}

// firstTables returns a pool on the store's oldest tables. Only their upgrade has to wait for a backup on every database.
func firstTables(t *testing.T, d dbtest.Driver) *sql.DB {
	t.Helper()
	var db *sql.DB
	var steps []string

	switch d.Dialect {
	case sqlstore.PostgreSQL():
		// The backup's snapshot would delay the index builds of other tests in a shared database.
		address, err := url.Parse(pgtest.URL(t))
		require.NoError(t, err)
		address.Path = pgtest.Database(t, "")
		db = dbtest.OpenDB(t, d.SQLName, address.String(), 5)
		steps = tablestest.Steps(t, migrations.Store, tables.PostgreSQL{}, "")
	case sqlstore.MySQL():
		db, _ = d.Empty(t, 5)
		steps = tablestest.Steps(t, migrations.Store, tables.MySQL{}, "")
	default:
		db, _ = d.Empty(t, 5)
		steps = tablestest.Steps(t, migrations.Store, tables.SQLite{}, "main.")
	}

	dbtest.ExecuteAll(t, db, steps[0])
	return db
}

// beginBackup holds a snapshot and read locks, as a dump does, until the transaction or the test ends.
func beginBackup(t *testing.T, d dbtest.Driver, db *sql.DB) *sql.Tx {
	t.Helper()
	backup, err := db.BeginTx(context.WithoutCancel(t.Context()), nil)
	require.NoError(t, err)
	t.Cleanup(func() { _ = backup.Rollback() })

	read := "select count(*) from idempotency_claim, idempotency_produced_message"
	if d.Is("PostgreSQL") {
		require.NoError(t, dbtest.ErrorOf(backup.ExecContext(t.Context(), "set transaction isolation level repeatable read")))
	}
	if d.Is("MySQL") {
		read += ", idempotency_call, idempotency_schema"
	}
	require.NoError(t, backup.QueryRowContext(t.Context(), read).Scan(new(int)))
	return backup
}

// opening is a call to Open. Its store is set once done has the result.
type opening struct {
	log   logtest.Log
	done  chan error
	store *sqlstore.Store
}

func startOpen(ctx context.Context, d dbtest.Driver, db *sql.DB) *opening {
	o := &opening{done: make(chan error, 1)}
	go func() {
		var err error
		o.store, err = sqltest.OpenStore(ctx, db, d.Dialect, sqlstore.WithLogger(o.log.Logger()))
		o.done <- err
	}()
	return o
}
