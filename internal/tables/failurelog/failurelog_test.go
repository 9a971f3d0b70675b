package failurelog_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/failurelog"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func TestFailuresAreBounded(t *testing.T) {
	t.Parallel()
	db, store := tablestest.Migrated(t)
	db.Execute(t, `insert into {schema}.idempotency_failure (subscriber_id, event_id, topic, outcome, error, failed_at)
		select 'shipping', n, '', 'failed', '', now() - interval '1 minute' - n * interval '1 second' from generate_series(1, 1010) n`)
	db.Execute(t, `insert into {schema}.idempotency_claim values ('shipping', '1005', now(), '')`)
	db.Execute(t, `insert into {schema}.idempotency_failure (subscriber_id, event_id, topic, outcome, error) values ('billing', '1', '', 'failed', '')`)

	require.NoError(t, store.Failures.SaveFailure(t.Context(), idempotency.FailedEvent{SubscriberID: "shipping", EventID: "new"}))

	events, err := store.Failures.Failed(t.Context(), "", 10_000)
	require.NoError(t, err)
	require.Len(t, events, 1001)
	require.Equal(t, failurelog.OverflowID, events[0].EventID)
	require.Equal(t, 11, events[0].Times, "of 12 dropped events, one is processed")
	require.Equal(t, "new", events[1].EventID)
	require.Equal(t, "998", events[1000].EventID)
}

func TestErrorsOfProcessedEventsAreDeleted(t *testing.T) {
	t.Parallel()
	db, store := tablestest.Migrated(t)
	db.Execute(t, `insert into {schema}.idempotency_failure (subscriber_id, event_id, topic, outcome, error)
		values ('shipping', '1', '', 'failed', ''), ('shipping', '2', '', 'conflict', ''), ('billing', '1', '', 'failed', '')`)
	db.Execute(t, `insert into {schema}.idempotency_claim values ('shipping', '1', now(), ''), ('shipping', '2', now(), '')`)

	await.True(t, func() bool {
		events, _ := store.Failures.Failed(t.Context(), "", 10)
		var kept int
		err := db.QueryRowContext(t.Context(), "select count(*) from "+db.Schema+".idempotency_failure").Scan(&kept)
		return err == nil && kept == 2 && len(events) == 2
	})
}

// TestPrivilegesForFailures migrates tables of version 3, on which a service has only the privileges that it needed then.
func TestPrivilegesForFailures(t *testing.T) {
	t.Parallel()
	db := tablestest.New(t)
	role := db.Schema + "_service"
	db.Execute(t, "create role "+role)
	defer func() { db.Execute(t, "reset role; drop owned by "+role+"; drop role "+role) }()
	older := tablestest.Steps(t, migrations.Store, tables.PostgreSQL{}, db.Schema+".")[:3]
	db.Execute(t, "create schema if not exists {schema};"+strings.Join(older, ""))
	db.Execute(t, `grant usage on schema {schema} to `+role+`;
		grant select, insert, delete on {schema}.idempotency_claim, {schema}.idempotency_produced_message to `+role+`;
		grant select, insert, update, delete on {schema}.idempotency_call to `+role)

	require.NoError(t, db.Migrate(t.Context()))

	db.Execute(t, "set role "+role)
	store, err := db.Open(t)
	require.NoError(t, err)
	require.NoError(t, store.Failures.SaveFailure(t.Context(), idempotency.FailedEvent{SubscriberID: "shipping", EventID: "1"}))
	_, err = store.Queries.Purge(t.Context(), "shipping", 0)
	require.NoError(t, err)
}
