package parking_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// nameLocks counts the statements that would wait for a name's lock. It fails them, because
// simulated time would stand still during that wait.
type nameLocks struct {
	isArmed    atomic.Bool
	failsNames atomic.Bool
	waits      atomic.Int64
}

func (l *nameLocks) TraceQueryStart(ctx context.Context, _ *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	if !l.isArmed.Load() || !strings.Contains(query.SQL, "idempotency_parked_name") {
		return ctx
	}

	canceled, cancel := context.WithCancel(ctx)
	cancel()

	if strings.Contains(query.SQL, "insert into") {
		l.waits.Add(1)
		return canceled
	}
	if l.failsNames.Load() && strings.Contains(query.SQL, "order by name") {
		return canceled
	}
	return ctx
}

func (*nameLocks) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

func TestHandlerWaitsForItsLockedNameOnlyIfItsHeartbeatIsOverdue(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		var locks nameLocks
		config := pgtest.Config(t, 3)
		config.ConnConfig.Tracer = &locks
		s := newShopOn(t, config)
		s.start(succeed)
		<-time.After(parked.HeartbeatInterval / 2)
		locks.isArmed.Store(true)

		// whileLocked reports in which rounds the handler waits. A round without the lock follows.
		whileLocked := func(rounds int) (waited []bool) {
			other, err := s.pool.Begin(t.Context())
			require.NoError(t, err)
			_, err = other.Exec(t.Context(), "select from idempotency_parked_name where name = 'ship' for update")
			require.NoError(t, err)

			for range rounds {
				<-time.After(parked.HeartbeatInterval)
				waited = append(waited, locks.waits.Swap(0) > 0)
			}

			require.NoError(t, other.Rollback(t.Context()))
			<-time.After(parked.HeartbeatInterval)
			return waited
		}

		locks.failsNames.Store(true)
		require.Equal(t, []bool{false}, whileLocked(1))
		require.Empty(t, s.log.With("can't use the parking table"), "one skipped heartbeat costs no query")
		require.Equal(t, []bool{false, false}, whileLocked(2), "an outage must not take a connection per handler")
		require.NotEmpty(t, s.log.With("can't use the parking table"))
		locks.failsNames.Store(false)

		require.Equal(t, []bool{false, false, true, true}, whileLocked(4))

		s.exec("update %s.idempotency_parked_name set served_at = 0")
		require.Equal(t, []bool{false, true}, whileLocked(2), "the name has never had a heartbeat")
	})
}

// The second poll of an empty table uses another query than the first.
func TestNameIsServedUntilItsHeartbeatTimesOut(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		table := parked.Store(newShop(t).store).ParkingTable()
		require.NoError(t, table.Maintain(t.Context(), "ship"))
		<-time.After(parked.HeartbeatTimeout - 3*time.Second)

		for _, isServed := range []bool{true, true, false} {
			backlogs, err := table.Poll(t.Context())

			require.NoError(t, err)
			require.Equal(t, []parked.Backlog{{Name: "ship", IsServed: isServed}}, backlogs)
			<-time.After(2 * time.Second)
		}
	})
}
