package migrations_test

import (
	"context"
	"database/sql"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
)

const insertRandomClaim = "insert into {schema}.idempotency_claim (subscriber_id, event_id, topic) values ('shipping', gen_random_uuid(), '')"

func TestColumnsAreAddedBesideTraffic(t *testing.T) {
	t.Parallel()

	t.Run("BackupDelaysNoEvent", func(t *testing.T) {
		t.Parallel()
		db := version6(t)
		backup := begin(t, db, "lock table {schema}.idempotency_claim in access share mode")
		done := startUpgrade(t, db)

		// Each poll has a transaction of its own, so that it keeps no old rows alive.
		polls := make(map[string]bool)
		claimUntil(t, db, func() bool {
			var began string
			db.Scan(t, "select concat(max(virtualtransaction)) from pg_locks join pg_stat_activity using (pid) "+
				"where application_name = '{schema}' and wait_event = 'PgSleep'", &began)
			polls[began] = true
			return len(polls) > 3
		})

		require.NoError(t, backup.Commit())
		require.NoError(t, await.Receive(t, done))
	})

	// PostgreSQL cancels autovacuum only for a statement that has been waiting for a second.
	t.Run("VacuumDelaysNoEvent", func(t *testing.T) {
		t.Parallel()
		db := version6(t)
		vacuum := begin(t, db, "lock table {schema}.idempotency_claim in share update exclusive mode")
		done := startUpgrade(t, db)

		claimUntil(t, db, func() (hasWaited bool) {
			db.Scan(t, "select exists (select from pg_stat_activity where application_name = '{schema}' and wait_event_type = 'Lock' "+
				"and xact_start < clock_timestamp() - current_setting('deadlock_timeout')::interval)", &hasWaited)
			return hasWaited
		})

		require.NoError(t, vacuum.Commit())
		require.NoError(t, await.Receive(t, done))
	})

	t.Run("SlowHandlersAlwaysOverlap", func(t *testing.T) {
		t.Parallel()
		db := version6(t)
		var handlers sync.WaitGroup
		defer handlers.Wait()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()

		for range 3 {
			handlers.Go(func() {
				for ctx.Err() == nil {
					_, err := db.ExecContext(context.WithoutCancel(ctx), strings.ReplaceAll(insertRandomClaim, "{schema}", db.Schema)+"; select pg_sleep(0.8)")
					if err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		await.True(t, func() bool { return db.Stats().InUse == 3 })
		done := startUpgrade(t, db)

		await.True(t, func() bool { return hasOrderingKey(t, db, claimTable) })

		stop()
		require.NoError(t, await.Receive(t, done))
	})

	t.Run("TransactionUsesTheTablesInAnotherOrder", func(t *testing.T) {
		t.Parallel()
		db := version6(t)
		tx := begin(t, db, "delete from {schema}.idempotency_failure")
		done := startUpgrade(t, db)
		await.True(t, func() bool { return hasOrderingKey(t, db, claimTable) })

		_, err := tx.ExecContext(t.Context(), "delete from "+db.Schema+".idempotency_claim")

		require.NoError(t, err)
		require.NoError(t, tx.Commit())
		require.NoError(t, await.Receive(t, done))
	})
}

func TestInterruptedBuildIsRepairedBeforeItsVersionIsRecorded(t *testing.T) {
	t.Parallel()
	db := version6(t)
	db.Execute(t, tablestest.Steps(t, migrations.Store, tables.PostgreSQL{}, db.Schema+".")[5])
	release := hold(t, db)
	done := startUpgrade(t, db)
	awaitLockWait(t, db, done)
	db.Execute(t, "select pg_cancel_backend(pid) from pg_stat_activity where application_name = '{schema}' and wait_event_type = 'Lock'")
	require.Error(t, await.Receive(t, done))
	require.NotEmpty(t, invalidIndexes(t, db))

	done = startUpgrade(t, db)

	awaitLockWait(t, db, done)
	var query string
	db.Scan(t, "select query from pg_stat_activity where application_name = '{schema}' and wait_event_type = 'Lock'", &query)
	require.Contains(t, query, "reindex")
	_, err := db.Open(t)
	require.ErrorContains(t, err, "are at version 7")

	release()
	require.NoError(t, await.Receive(t, done))
	require.Empty(t, invalidIndexes(t, db))
}

// version6 returns the last tables without ordering keys.
func version6(t *testing.T) tablestest.DB {
	t.Helper()
	db := tablestest.New(t)
	db.Execute(t, strings.Join(tablestest.Steps(t, migrations.Store, tables.PostgreSQL{}, db.Schema+".")[:5], ""))
	return db
}

// startUpgrade migrates in sessions that have the schema as their application name.
func startUpgrade(t *testing.T, db tablestest.DB) <-chan error {
	t.Helper()
	db.DB = tablestest.Pool(t, map[string]string{"application_name": db.Schema})
	done := make(chan error, 1)
	go func() { done <- db.Migrate(t.Context()) }()
	return done
}

func begin(t *testing.T, db tablestest.DB, statement string) *sql.Tx {
	t.Helper()
	tx, err := db.BeginTx(context.Background(), nil)
	require.NoError(t, err)
	t.Cleanup(func() { _ = tx.Rollback() })
	_, err = tx.ExecContext(t.Context(), strings.ReplaceAll(statement, "{schema}", db.Schema))
	require.NoError(t, err)
	return tx
}

// claimUntil inserts claims, which fail if they have to wait for the table.
func claimUntil(t *testing.T, db tablestest.DB, isDone func() bool) {
	t.Helper()
	await.True(t, func() bool {
		db.Execute(t, "do $$ begin lock table {schema}.idempotency_claim in row exclusive mode nowait; "+insertRandomClaim+"; end $$")
		return isDone()
	})
}

func hasOrderingKey(t *testing.T, db tablestest.DB, table string) (exists bool) {
	t.Helper()
	db.Scan(t, "select exists (select from pg_attribute where attrelid = '{schema}."+table+"'::regclass and attname = 'ordering_key')", &exists)
	return exists
}
