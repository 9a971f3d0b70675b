package availability_test

import (
	"context"
	"maps"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pgserver"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// TestBatchAndFailover commits batches while the synchronous standby is away, so that a failover loses them. A later batch must not
// report their events as duplicates. Its first event is new, because the claim of a first duplicate would wait by itself.
func TestBatchAndFailover(t *testing.T) {
	t.Parallel()
	primary, standby, count := newPair(t)
	config, err := pgx.ParseConfig(pgserver.PrimaryURL(primary.Server, standby.Server))
	require.NoError(t, err)
	open, pauses := make(map[string]idempotency.Store), make(map[string]*pauseAfterRecord)
	stores := maps.Clone(availabilitytest.Stores)
	// This pool reaches the new primary at once, as one behind a proxy does.
	stores["no idle connections"] = func(t *testing.T, config *pgx.ConnConfig) idempotency.Store {
		t.Helper()
		db := stdlib.OpenDB(*config)
		db.SetMaxIdleConns(0)
		return availabilitytest.NewSQLStore(t, db)
	}
	for name, newStore := range stores {
		config := config.Copy()
		pauses[name] = &pauseAfterRecord{}
		config.Tracer = pauses[name]
		open[name] = newStore(t, config)
	}
	require.NoError(t, standby.Kill())

	for name, store := range open {
		tx, _, err := claimBatch(t.Context(), store, name, "2", "3")
		require.NoError(t, err)
		require.Error(t, giveUp(t, count, 0, commit(tx)))
		await.Value(t, 2, func() int {
			return count("select count(*) from idempotency_claim where subscriber_id = '" + name + "'")
		})

		err = giveUp(t, count, 0, func(ctx context.Context) error {
			_, _, err := claimBatch(ctx, store, name, "1", "2", "3")
			return err
		})
		require.Error(t, err, "%s did not wait for the standby", name)
	}

	// This time, the failover comes when the stores have seen the claims. A wait on the new primary would prove nothing.
	seen, promoted, results := make(chan struct{}), make(chan struct{}), make(chan error, len(open))
	for name, store := range open {
		pauses[name].pause = func() { seen <- struct{}{}; <-promoted }
		go func() {
			_, _, err := claimBatch(patiently(t), store, name, "1", "2", "3")
			results <- err
		}()
		await.Receive(t, seen)
	}
	require.NoError(t, primary.Kill())
	standby.Up(t)
	require.NoError(t, standby.Promote())
	close(promoted)

	for range open {
		require.Error(t, await.Receive(t, results), "acked and lost")
	}
}

// TestBatchDistrustsAStandby lets a batch read its duplicates on a standby, as a proxy may. A standby may still have a claim that an
// operator has deleted, and cannot show that a claim is safe from a failover.
func TestBatchDistrustsAStandby(t *testing.T) {
	t.Parallel()
	primary, standby, _ := newPair(t)
	primary.Exec(t, "alter system set synchronous_commit = remote_apply")
	primary.Exec(t, "select pg_reload_conf()")
	var routes chan *pgx.ConnConfig
	db := stdlib.OpenDB(*primary.Config(t), stdlib.OptionBeforeConnect(func(_ context.Context, config *pgx.ConnConfig) error {
		if len(routes) > 0 {
			*config = *<-routes
		}
		return nil
	}))
	store := availabilitytest.NewSQLStore(t, db)
	db.SetMaxIdleConns(0)
	tx, _, err := claimBatch(t.Context(), store, "shipping", "2", "3")
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), nil))
	routes = make(chan *pgx.ConnConfig, 2)
	routes <- primary.Config(t)
	routes <- standby.Config(t)

	_, _, err = claimBatch(t.Context(), store, "shipping", "1", "2", "3")

	require.Empty(t, routes, "the batch has not reached the standby")
	require.Error(t, err)
}

// useBatches claims a batch with the gates of parking, and then one with duplicates.
func useBatches(t *testing.T, store idempotency.Store, name string) {
	t.Helper()
	gate := &parked.Gate{Table: store.(parked.Store).ParkingTable(), Name: name, Key: "a"}
	tx, _, err := claimBatch(parked.WithGates(t.Context(), map[string]*parked.Gate{"c": gate}), store, name, "b", "c", "d")
	require.NoError(t, err)
	require.True(t, gate.IsChecked)
	require.NoError(t, tx.Commit(t.Context(), nil))

	_, records, err := claimBatch(t.Context(), store, name, "a", "c", "d")

	require.NoError(t, err)
	require.Len(t, records, 2)
}

func claimBatch(ctx context.Context, store idempotency.Store, name string, eventIDs ...string) (idempotency.Tx, []*idempotency.Record, error) {
	batch := make([]idempotency.Claim, len(eventIDs))
	for i, id := range eventIDs {
		batch[i] = availabilitytest.ClaimOf(name, id)
	}
	return store.(idempotency.BatchStore).ClaimBatch(ctx, batch)
}
