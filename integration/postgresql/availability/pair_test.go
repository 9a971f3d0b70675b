// Package availability takes servers and standbys away from consumers, and puts PgBouncer between them. It needs the programs of
// PostgreSQL and PgBouncer.
package availability_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

// newPair makes a primary and its synchronous standby. count queries the primary.
func newPair(t *testing.T) (primary, standby availabilitytest.Server, count func(query string) int) {
	t.Helper()
	primary = availabilitytest.NewServer(t, "127.0.0.1")
	standby = primary.NewStandby(t)
	primary.Exec(t, "alter system set synchronous_standby_names = '*'")
	primary.Exec(t, "select pg_reload_conf()")
	conn := availabilitytest.Connect(t, primary.Config(t))
	count = func(query string) (n int) {
		require.NoError(t, conn.QueryRow(t.Context(), query).Scan(&n))
		return n
	}
	await.True(t, func() bool {
		return count("select count(*) from pg_stat_replication where sync_state = 'sync'") == 1
	})
	return primary, standby, count
}

// cancelSlowWaits ends the waits for the standby that are long enough for the stores to notice that they were cut short.
const cancelSlowWaits = `select count(pg_cancel_backend(pid)) from pg_stat_activity
	where wait_event = 'SyncRep' and now() - state_change > interval '300 ms'`

// giveUp cancels the context of do once it waits for the standby. Before that, the server cancels some of these waits. giveUp
// returns earlier if do does.
func giveUp(t *testing.T, count func(query string) int, cancels int, do func(ctx context.Context) error) error {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	// Waits of earlier calls may still be there, so only statements that begin later count.
	later := func() string {
		return fmt.Sprint(" and extract(epoch from query_start) * 1e6 > ", count("select (extract(epoch from now()) * 1e6)::bigint"))
	}
	isNew, done := later(), make(chan error, 1)
	go func() { done <- do(ctx) }()
	for range cancels {
		await.True(t, func() bool {
			next := later()
			if len(done) == 0 && count(cancelSlowWaits+isNew) == 0 {
				return false
			}
			isNew = next
			return true
		})
	}
	await.True(t, func() bool {
		return len(done) > 0 || count("select count(*) from pg_stat_activity where wait_event = 'SyncRep'"+isNew) > 0
	})
	cancel()
	return await.Receive(t, done)
}

// patiently returns a context that ends only if the test fails.
func patiently(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), await.Patience)
	t.Cleanup(cancel)
	return ctx
}
