package pauses_test

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/pauses"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
)

// The behavior that all databases share is tested in integration/internal/repairtest.

func TestMain(m *testing.M) { leaktest.Main(m) }

type execer interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

func claim(t *testing.T, on execer, schema, topic string) error {
	t.Helper()
	_, err := on.ExecContext(t.Context(), "insert into "+schema+
		".idempotency_claim (subscriber_id, event_id, topic) values ('shipping', gen_random_uuid(), $1)", topic)
	return pauses.WrapRefusal(err)
}

func begin(t *testing.T, db tablestest.DB, level sql.IsolationLevel, first string) *sql.Tx {
	t.Helper()
	tx, err := db.BeginTx(t.Context(), &sql.TxOptions{Isolation: level})
	require.NoError(t, err)
	t.Cleanup(func() { _ = tx.Rollback() })
	_, err = tx.ExecContext(t.Context(), first)
	require.NoError(t, err)
	return tx
}

func isLockAwaited(t *testing.T, db tablestest.DB) (isAwaited bool) {
	t.Helper()
	db.Scan(t, "select exists (select from pg_locks where relation = '{schema}.idempotency_claim'::regclass and not granted)", &isAwaited)
	return isAwaited
}

func TestSnapshotFromBeforeThePauseIsRefused(t *testing.T) {
	t.Parallel()
	db, store := tablestest.Migrated(t)

	// The second round begins with the first one's trigger, as after a resume that only deletes the row.
	for _, level := range []sql.IsolationLevel{sql.LevelRepeatableRead, sql.LevelSerializable} {
		tx := begin(t, db, level, "select 1")

		require.NoError(t, store.Pauses.Pause(t.Context(), "shipping"))

		require.ErrorIs(t, claim(t, tx, db.Schema, "orders"), pause.ErrRefused)
		require.NoError(t, tx.Rollback())

		db.Execute(t, "delete from {schema}.idempotency_claim")
		tx = begin(t, db, level, "select 1")
		require.NoError(t, claim(t, tx, db.Schema, "orders"))
		require.NoError(t, tx.Rollback())
	}
}

func TestOperatorsClaimsPass(t *testing.T) {
	t.Parallel()
	db, store := tablestest.Migrated(t)
	require.NoError(t, store.Pauses.Pause(t.Context(), "shipping"))

	for _, topic := range []string{pause.ReplayTopic, event.DiscardedPrefix, event.DiscardedPrefix + "orders"} {
		require.NoError(t, claim(t, db, db.Schema, topic), topic)
	}
	require.ErrorIs(t, claim(t, db, db.Schema, ""), pause.ErrRefused)
}

func TestBackupDelaysNeitherPauseNorResume(t *testing.T) {
	t.Parallel()
	db, store := tablestest.Migrated(t)
	backup := begin(t, db, sql.LevelRepeatableRead, "lock "+db.Schema+".idempotency_claim in access share mode")

	require.NoError(t, store.Pauses.Pause(t.Context(), "shipping"))
	resumed := make(chan error, 1)
	go func() { resumed <- store.Pauses.Resume(t.Context(), "shipping") }()
	await.True(t, func() bool {
		require.False(t, isLockAwaited(t, db), "claims would queue up behind the resume")
		return len(resumed) > 0
	})
	require.NoError(t, <-resumed)

	require.NoError(t, claim(t, db, db.Schema, "orders"))
	require.ErrorIs(t, store.Pauses.DropLeftovers(t.Context()), pauses.ErrBusy)

	require.NoError(t, backup.Rollback())
	require.NoError(t, store.Pauses.Resume(t.Context(), "shipping"))
	var functions int
	db.Scan(t, "select count(*) from pg_proc where pronamespace = '{schema}'::regnamespace and proname = 'idempotency_pause'", &functions)
	require.Zero(t, functions, "the function goes with the last trigger")
}

func TestDisabledTriggerEnforcesNothing(t *testing.T) {
	t.Parallel()
	db, store := tablestest.Migrated(t)
	require.NoError(t, store.Pauses.Pause(t.Context(), "shipping"))

	db.Execute(t, "alter table {schema}.idempotency_claim disable trigger user")

	require.ErrorIs(t, store.Pauses.Pause(t.Context(), "shipping"), pauses.ErrNotEnforced)
}

func TestTriggerSurvivesARenamedSchema(t *testing.T) {
	t.Parallel()
	db, store := tablestest.Migrated(t)
	require.NoError(t, store.Pauses.Pause(t.Context(), "shipping"))
	tx := begin(t, db, sql.LevelDefault, "alter schema "+db.Schema+` rename to "it's `+db.Schema+`"`)

	require.ErrorIs(t, claim(t, tx, `"it's `+db.Schema+`"`, "orders"), pause.ErrRefused)
}

func TestWaitingPauseGivesWayToOtherHandlers(t *testing.T) {
	t.Parallel()
	db, store := tablestest.Migrated(t)
	open := begin(t, db, sql.LevelDefault, "select 1")
	require.NoError(t, claim(t, open, db.Schema, "orders"))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result := make(chan error, 1)

	go func() { result <- store.Pauses.Pause(ctx, "shipping") }()

	await.True(t, func() bool { return isLockAwaited(t, db) })
	db.RequireClaims(t)
	cancel()
	err := <-result
	require.ErrorIs(t, err, pauses.ErrNotEnforced)
	require.ErrorIs(t, err, pauses.ErrBusy)
}

func TestPauseOutlastsSlowEventsOrGivesUp(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		_, store := tablestest.Migrated(t)

		store.Pauses.SimulateOverlappingEvents(15 * time.Second)
		require.NoError(t, store.Pauses.Pause(t.Context(), "shipping"))

		store.Pauses.SimulateOverlappingEvents(time.Minute)
		require.ErrorIs(t, store.Pauses.Pause(t.Context(), "billing"), pauses.ErrBusy)
	})
}

func TestFunctionBelongsToTheOwnerOfTheTable(t *testing.T) {
	t.Parallel()
	db, store := tablestest.Migrated(t)
	db.Execute(t, "create role {schema}; grant all on schema {schema} to {schema}; grant {schema} to current_user")
	t.Cleanup(func() {
		_, err := db.ExecContext(context.WithoutCancel(t.Context()), "drop owned by "+db.Schema+" cascade; drop role "+db.Schema)
		require.NoError(t, err)
	})
	db.Execute(t, "alter table {schema}.idempotency_claim owner to {schema}")

	require.NoError(t, store.Pauses.Pause(t.Context(), "shipping"))

	var owner string
	db.Scan(t, "select proowner::regrole::text from pg_proc where oid = '{schema}.idempotency_pause'::regproc", &owner)
	require.Equal(t, db.Schema, owner)
}
