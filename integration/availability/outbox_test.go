package availability_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/outbox"
)

// A failover loses a message that the standby does not have. Its handler then runs again and publishes it with another UUID.
func TestOutboxWaitsForStandby(t *testing.T) {
	t.Parallel()
	primary, standby, count := newPair(t)
	config := primary.config(t)
	config.RuntimeParams["synchronous_commit"] = "local"
	db := stdlib.OpenDB(*config)
	t.Cleanup(func() { _ = db.Close() })
	require.NoError(t, outbox.Migrate(t.Context(), db))
	box, err := outbox.New(t.Context(), db)
	require.NoError(t, err)
	require.NoError(t, standby.Kill())
	tx, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, box.Publish("invoices", message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "", nil)))
	require.NoError(t, tx.Commit())

	var published countingPublisher
	var forwarding sync.WaitGroup
	defer forwarding.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	forwarding.Go(func() { _ = box.Forward(ctx, &published, watermill.NopLogger{}) })

	for range 3 {
		require.Eventually(t, func() bool {
			return published.Load() > 0 ||
				count("select count(pg_cancel_backend(pid)) from pg_stat_activity where wait_event = 'SyncRep' and now() - state_change > interval '300 ms'") > 0
		}, time.Minute, 100*time.Millisecond)
		require.Zero(t, published.Load(), "forwarded before the standby had it")
	}
	standby.start(t)
	require.Eventually(t, func() bool { return published.Load() > 0 }, time.Minute, 10*time.Millisecond)
}

type countingPublisher struct{ atomic.Int64 }

func (p *countingPublisher) Publish(string, ...*message.Message) error {
	p.Add(1)
	return nil
}

func (*countingPublisher) Close() error { return nil }
