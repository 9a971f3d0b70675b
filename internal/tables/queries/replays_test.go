package queries_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
)

// withReplays has five replays that started long ago. Only the first two are expired ones of "shipping".
func withReplays(t *testing.T) (tablestest.DB, stores.Parts) {
	t.Helper()
	db, store := tablestest.Migrated(t)
	db.Execute(t, `set local search_path = {schema};`+tablestest.ReplayTables+`;
		insert into idempotency_replay (id, subscriber_id, started_at, ended_at)
		select id, subscriber_id, now() - interval '1 year', now() - days * interval '1 day' from (values
			(1, 'shipping', 8), (2, 'shipping', 9), (3, 'shipping', 6), (4, 'shipping', null), (5, 'billing', 8)
		) r (id, subscriber_id, days);
		insert into idempotency_replay_copy (replay_id, id) select r, i from unnest('{1,3,4,5}'::int[]) r, generate_series(1, 2500) i;
		insert into idempotency_replay_event (replay_id, event_id) select r, i from unnest('{1,3,4,5}'::int[]) r, generate_series(1, 1200) i`)
	return db, store
}

func TestPurgeDeletesExpiredReplaysInSmallTransactions(t *testing.T) {
	t.Parallel()
	db, store := withReplays(t)
	db.Execute(t, `create table {schema}.batch (tx xid8, size int);
		create function {schema}.record() returns trigger language plpgsql as $$ begin
			insert into {schema}.batch select pg_current_xact_id(), count(*) from gone having count(*) > 0; return null; end $$;
		create trigger record after delete on {schema}.idempotency_replay_copy referencing old table as gone execute function {schema}.record();
		create trigger record after delete on {schema}.idempotency_replay_event referencing old table as gone execute function {schema}.record()`)

	deleted, err := store.Queries.Purge(t.Context(), "shipping", 7*day)

	require.NoError(t, err)
	require.Zero(t, deleted, "only claims count")
	var kept, batches string
	db.Scan(t, "select string_agg(id::text, ' ' order by id) from {schema}.idempotency_replay", &kept)
	require.Equal(t, "3 4 5", kept)
	db.Scan(t, "select string_agg(size::text, ' ' order by tx) from (select tx, sum(size) size from {schema}.batch group by tx) b", &batches)
	require.Equal(t, "1000 1000 500 1000 200", batches)
}

func TestPurgeLeavesReplaysThatItsRoleMayNotDelete(t *testing.T) {
	t.Parallel()
	db, _ := withReplays(t)
	db.Execute(t, `create role {schema}; grant usage on schema {schema} to {schema};
		grant all on {schema}.idempotency_claim, {schema}.idempotency_produced_message, {schema}.idempotency_call,
			{schema}.idempotency_failure, {schema}.idempotency_change to {schema}`)
	t.Cleanup(func() {
		_, err := db.Exec("drop owned by " + db.Schema + "; drop role " + db.Schema) //nolint:noctx // The test's context has ended.
		require.NoError(t, err)
	})
	store, err := tablestest.DB{DB: tablestest.Pool(t, map[string]string{"role": db.Schema}), Schema: db.Schema}.Open(t)
	require.NoError(t, err)

	for _, grant := range []string{"references", "select"} {
		db.Execute(t, "grant "+grant+" on all tables in schema {schema} to {schema}")
		insert(t, db, "old", 10, 8*day)

		deleted, err := store.Queries.Purge(t.Context(), "shipping", 7*day)

		require.NoError(t, err, grant)
		require.EqualValues(t, 10, deleted)
	}
}
