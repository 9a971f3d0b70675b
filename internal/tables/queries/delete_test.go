package queries_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

const day = 24 * time.Hour

func TestPurge(t *testing.T) {
	t.Parallel()

	t.Run("DeletesInSmallTransactions", func(t *testing.T) {
		t.Parallel()
		db, store := tablestest.Migrated(t)
		insert(t, db, "old", 2500, 8*day)
		insert(t, db, "young", 10, 6*day)
		db.Execute(t, `create table {schema}.batch (claims int);
			create function {schema}.record() returns trigger language plpgsql as $$ begin insert into {schema}.batch select count(*) from gone; return null; end $$;
			create trigger record after delete on {schema}.idempotency_claim referencing old table as gone for each statement execute function {schema}.record()`)

		deleted, err := store.Queries.Purge(t.Context(), "shipping", 7*day)

		require.NoError(t, err)
		require.EqualValues(t, 2500, deleted)
		var batches string
		db.Scan(t, "select string_agg(claims::text, ' ' order by claims) from {schema}.batch", &batches)
		require.Equal(t, "500 1000 1000", batches)
	})

	t.Run("CountsWhatIsDeletedBeforeAnError", func(t *testing.T) {
		t.Parallel()
		db, store := tablestest.Migrated(t)
		insert(t, db, "old", 2500, 8*day)
		db.Execute(t, `create function {schema}.kill() returns trigger language plpgsql as $$ begin
				if (select count(*) from {schema}.idempotency_claim) < 1000 then perform pg_terminate_backend(pg_backend_pid()); end if; return null; end $$;
			create trigger kill after delete on {schema}.idempotency_claim for each statement execute function {schema}.kill()`)

		deleted, err := store.Queries.Purge(t.Context(), "shipping", 7*day)

		require.Error(t, err)
		require.EqualValues(t, 1000, deleted)
		db.Execute(t, "drop trigger kill on {schema}.idempotency_claim")
		deleted, err = store.Queries.Purge(t.Context(), "shipping", 7*day)
		require.NoError(t, err)
		require.EqualValues(t, 1500, deleted)
	})

	t.Run("ClaimsDoNotWaitForIt", func(t *testing.T) {
		t.Parallel()
		db, store := tablestest.Migrated(t)
		insert(t, db, "old", 10, 8*day)
		db.Execute(t, `create function {schema}.wait() returns trigger language plpgsql as $$ begin perform pg_advisory_xact_lock(hashtext('{schema}')); return null; end $$;
			create trigger wait after delete on {schema}.idempotency_claim for each statement execute function {schema}.wait()`)
		gate, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		_, err = gate.ExecContext(t.Context(), "select pg_advisory_xact_lock(hashtext($1))", db.Schema)
		require.NoError(t, err)
		done := make(chan error, 1)
		go func() {
			_, err := store.Queries.Purge(t.Context(), "shipping", 7*day)
			done <- err
		}()
		await.True(t, func() (isWaiting bool) {
			db.Scan(t, "select exists (select from pg_locks where locktype = 'advisory' and not granted and objid = hashtext('{schema}')::bigint & 4294967295)", &isWaiting)
			return isWaiting
		})

		db.RequireClaims(t)

		require.NoError(t, gate.Rollback())
		require.NoError(t, <-done)
	})
}

// insert inserts n claims that were made age ago.
func insert(t *testing.T, db tablestest.DB, prefix string, n int, age time.Duration) {
	t.Helper()
	_, err := db.ExecContext(t.Context(), "insert into "+db.Schema+".idempotency_claim (subscriber_id, event_id, claimed_at, topic)"+
		" select $1::text, $2::text || i, now() - make_interval(secs => $3) - i * interval '1 microsecond', 'orders' from generate_series(1, $4::int) i",
		"shipping", prefix, age.Seconds(), n)
	require.NoError(t, err)
}
