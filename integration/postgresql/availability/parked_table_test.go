package availability_test

import (
	"database/sql"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func parkedOrder(id string) parked.Event {
	return parked.Event{Name: "ship", Key: "a", SubscriberID: "ship", EventID: id, Message: message.NewMessage(id, []byte{0, 255})}
}

// The broker forgets a parked event, so a failover must not lose it.
func TestParkedTableWaitsForStandby(t *testing.T) {
	t.Parallel()
	primary, standby, count := newPair(t)
	config := primary.Config(t)
	config.RuntimeParams["synchronous_commit"] = "local"
	table := availabilitytest.NewSQLStore(t, stdlib.OpenDB(*config)).(parked.Store).ParkingTable()
	require.NoError(t, standby.Kill())

	// One call stores the event. The other finds a copy that only the primary has.
	results := make(chan error, 2)
	for range 2 {
		go func() {
			results <- table.Park(t.Context(), parkedOrder("1"), parked.Failure{State: parked.Stuck}, parked.Limits{})
		}()
	}

	for range 3 {
		await.True(t, func() bool {
			return len(results) > 0 || count(cancelSlowWaits) > 0
		})
		require.Empty(t, results, "parked before the standby had it")
	}
	standby.Up(t)
	require.NoError(t, <-results)
	require.NoError(t, <-results)
}

func TestParkedTableBehindPgBouncer(t *testing.T) { //nolint:tparallel // the subtests share one table
	t.Parallel()
	direct := pgtest.Config(t, 1).ConnConfig
	address, _ := startPgBouncer(t, direct)
	url := fmt.Sprintf("postgres://%s:%s@%s/%s?sslmode=disable", direct.User, direct.Password, address, pgtest.Database(t, ""))
	for _, mode := range []pgx.QueryExecMode{pgx.QueryExecModeCacheDescribe, pgx.QueryExecModeExec, pgx.QueryExecModeSimpleProtocol} {
		for name, newStore := range availabilitytest.Stores {
			t.Run(mode.String()+"/"+name, func(t *testing.T) {
				config, err := pgx.ParseConfig(url)
				require.NoError(t, err)
				config.DefaultQueryExecMode = mode
				useParkedTable(t, newStore(t, config))
			})
		}
	}
	db, err := sql.Open("postgres", url+"&binary_parameters=yes")
	require.NoError(t, err)
	useParkedTable(t, availabilitytest.NewSQLStore(t, db))
}

// useParkedTable leaves the table empty.
func useParkedTable(t *testing.T, store idempotency.Store) {
	t.Helper()
	ctx, table := t.Context(), store.(parked.Store).ParkingTable()
	require.NoError(t, table.Check(ctx))
	require.NoError(t, table.Maintain(ctx, "ship"))
	for _, id := range []string{"first", t.Name()} {
		require.NoError(t, table.Park(ctx, parkedOrder(id), parked.Failure{State: parked.Retrying}, parked.Limits{}))
	}

	gate := &parked.Gate{Table: table, Name: "ship", Key: "a"}
	tx, _, err := store.Claim(parked.WithGate(ctx, gate), idempotency.Claim{SubscriberID: "ship", EventID: "third"})
	require.NoError(t, err)
	require.NoError(t, tx.Rollback(ctx))
	require.True(t, gate.IsClosed)

	events, err := table.Lease(ctx, "ship", 2, time.Hour)
	require.NoError(t, err)
	require.Len(t, events, 1)
	next, err := table.Finish(ctx, events[0], time.Hour)
	require.NoError(t, err)
	require.True(t, parkedOrder(t.Name()).Message.Equals(next.Message))
	discarded, err := table.Discard(ctx, parked.Selection{IDs: []int64{next.ID}})
	require.NoError(t, err)
	require.EqualValues(t, 1, discarded)
}
