package availability_test

import (
	"context"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pgserver"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// TestFailover commits while the synchronous standby is away. PostgreSQL then shows the claims, but a failover loses them. So
// nobody may take them for processed.
func TestFailover(t *testing.T) {
	t.Parallel()
	primary, standby, count := newPair(t)
	open := make(map[string]idempotency.Store)
	claim := func(name, eventID string) (idempotency.Tx, *idempotency.Record, error) {
		return open[name].Claim(patiently(t), availabilitytest.ClaimOf(name, eventID))
	}
	begin := func(name, eventID string) idempotency.Tx {
		tx, record, err := claim(name, eventID)
		require.NoError(t, err)
		require.Nil(t, record)
		return tx
	}
	for name, newStore := range availabilitytest.Stores {
		open[name] = newStore(t, primary.Config(t))
		require.NoError(t, begin(name, "safe").Commit(t.Context(), nil))
		_, record, err := claim(name, "safe")
		require.NoError(t, err)
		require.NotNil(t, record)
	}

	require.NoError(t, standby.Kill())

	for name, store := range open {
		require.Error(t, giveUp(t, count, 0, commit(begin(name, "timed out"))))
		require.Error(t, giveUp(t, count, 1, commit(begin(name, "cancelled"))), "the server reports success with a warning")

		for _, eventID := range []string{"timed out", "cancelled"} {
			require.Equal(t, 1, count("select count(*) from idempotency_claim where subscriber_id = '"+name+"' and event_id = '"+eventID+"'"))
			var record *idempotency.Record
			err := giveUp(t, count, 0, func(ctx context.Context) (err error) {
				_, record, err = store.Claim(ctx, availabilitytest.ClaimOf(name, eventID))
				return err
			})
			require.Nil(t, record, "acked, and lost by the failover: %s", eventID)
			require.Error(t, err)
		}
	}

	require.NoError(t, primary.Kill())
	standby.Up(t)
	require.NoError(t, standby.Promote())
	for name, newStore := range availabilitytest.Stores {
		open[name] = newStore(t, standby.Config(t))
		_, record, err := claim(name, "safe")
		require.NoError(t, err)
		require.NotNil(t, record)
		require.NoError(t, begin(name, "timed out").Rollback(t.Context()))
		require.NoError(t, begin(name, "cancelled").Rollback(t.Context()))
	}
}

// TestFailoverDuringClaim fails over when the stores have seen the claim of a duplicate. The new primary does not have it.
func TestFailoverDuringClaim(t *testing.T) {
	t.Parallel()
	primary, standby, count := newPair(t)
	config, err := pgx.ParseConfig(pgserver.PrimaryURL(primary.Server, standby.Server))
	require.NoError(t, err)
	open := make(map[string]idempotency.Store)
	seen, promoted := make(chan struct{}), make(chan struct{})
	for name, newStore := range availabilitytest.Stores {
		config := config.Copy()
		pause := &pauseAfterRecord{}
		config.Tracer = pause
		open[name] = newStore(t, config)
		pause.pause = func() { seen <- struct{}{}; <-promoted }
	}
	require.NoError(t, standby.Kill())
	type result struct {
		record *idempotency.Record
		err    error
	}
	results := make(chan result)
	for name, store := range open {
		tx, _, err := store.Claim(t.Context(), availabilitytest.ClaimOf(name, "lost"))
		require.NoError(t, err)
		require.Error(t, giveUp(t, count, 0, commit(tx)))
		go func() {
			_, record, err := store.Claim(patiently(t), availabilitytest.ClaimOf(name, "lost"))
			results <- result{record, err}
		}()
		await.Receive(t, seen)
	}

	require.NoError(t, primary.Kill())
	standby.Up(t)
	require.NoError(t, standby.Promote())
	close(promoted)

	for range open {
		r := <-results
		require.Nil(t, r.record, "acked and lost")
		require.Error(t, r.err)
	}
}

func commit(tx idempotency.Tx) func(ctx context.Context) error {
	return func(ctx context.Context) error { return tx.Commit(ctx, nil) }
}

// pauseAfterRecord calls pause after a store has read the record of a duplicate, or those of a batch.
type pauseAfterRecord struct {
	pause    func()
	isRecord bool
}

func (p *pauseAfterRecord) note(statement string) {
	p.isRecord = p.isRecord || p.pause != nil && strings.Contains(statement, "to_json(c.claimed_at)")
}

func (p *pauseAfterRecord) end() {
	if p.isRecord {
		p.isRecord = false
		p.pause()
	}
}

func (p *pauseAfterRecord) TraceQueryStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	p.note(data.SQL)
	return ctx
}

func (p *pauseAfterRecord) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) { p.end() }

func (p *pauseAfterRecord) TraceBatchStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceBatchStartData) context.Context {
	return ctx
}

func (p *pauseAfterRecord) TraceBatchQuery(_ context.Context, _ *pgx.Conn, data pgx.TraceBatchQueryData) {
	p.note(data.SQL)
}

func (p *pauseAfterRecord) TraceBatchEnd(context.Context, *pgx.Conn, pgx.TraceBatchEndData) { p.end() }
