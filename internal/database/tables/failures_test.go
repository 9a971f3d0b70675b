package tables

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/failures"
)

func TestFailuresAreBounded(t *testing.T) {
	t.Parallel()
	db, tables := migrated(t)
	db.exec(t, `insert into {schema}.idempotency_failure (subscriber_id, event_id, topic, outcome, error, failed_at)
		select 'shipping', n, '', 'failed', '', now() - interval '1 minute' - n * interval '1 second' from generate_series(1, 1010) n`)
	db.exec(t, `insert into {schema}.idempotency_claim values ('shipping', '1005', now(), '')`)
	db.exec(t, `insert into {schema}.idempotency_failure (subscriber_id, event_id, topic, outcome, error) values ('billing', '1', '', 'failed', '')`)

	require.NoError(t, tables.SaveFailure(t.Context(), idempotency.FailedEvent{Key: idempotency.Key{SubscriberID: "shipping", EventID: "new"}}))

	events, err := tables.Failed(t.Context(), "", 10_000)
	require.NoError(t, err)
	require.Len(t, events, 1001)
	require.Equal(t, failures.OverflowID, events[0].EventID)
	require.Equal(t, 11, events[0].Times, "of 12 dropped events, one is processed")
	require.Equal(t, "new", events[1].EventID)
	require.Equal(t, "998", events[1000].EventID)
}

func TestErrorsOfProcessedEventsAreDeleted(t *testing.T) {
	t.Parallel()
	db, tables := migrated(t)
	db.exec(t, `insert into {schema}.idempotency_failure (subscriber_id, event_id, topic, outcome, error)
		values ('shipping', '1', '', 'failed', ''), ('shipping', '2', '', 'conflict', ''), ('billing', '1', '', 'failed', '')`)
	db.exec(t, `insert into {schema}.idempotency_claim values ('shipping', '1', now(), ''), ('shipping', '2', now(), '')`)

	require.Eventually(t, func() bool {
		events, _ := tables.Failed(t.Context(), "", 10)
		var kept int
		err := db.QueryRowContext(t.Context(), "select count(*) from "+db.schema+".idempotency_failure").Scan(&kept)
		return err == nil && kept == 2 && len(events) == 2
	}, time.Minute, 10*time.Millisecond)
}

// TestPrivilegesForFailures migrates tables of version 3, on which a service has only the privileges that it needed then.
func TestPrivilegesForFailures(t *testing.T) {
	t.Parallel()
	db := setup(t)
	role := db.schema + "_service"
	db.exec(t, "create role "+role+"")
	defer func() { db.exec(t, "reset role; drop owned by "+role+"; drop role "+role) }()
	require.NoError(t, MigrateTable(t.Context(), db.DB, db.schema, claimTable, 3, func(schema string) []string { return Steps("postgresql", schema)[:3] }))
	db.exec(t, `grant usage on schema {schema} to `+role+`;
		grant select, insert, delete on {schema}.idempotency_claim, {schema}.idempotency_produced_message to `+role+`;
		grant select, insert, update, delete on {schema}.idempotency_call to `+role)

	require.NoError(t, db.migrate(t.Context()))

	db.exec(t, "set role "+role)
	tables, err := db.open(t)
	require.NoError(t, err)
	require.NoError(t, tables.SaveFailure(t.Context(), idempotency.FailedEvent{Key: idempotency.Key{SubscriberID: "shipping", EventID: "1"}}))
	_, err = tables.Purge(t.Context(), "shipping", 0)
	require.NoError(t, err)
}
