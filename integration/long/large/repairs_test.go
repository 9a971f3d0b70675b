package large

import (
	"crypto/rand"
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// TestLargeRepairs measures forget --since with a million claims, and discard-key with a full ordering key. Meanwhile, another handler
// commits one event after the other, and none of them may fail.
func TestLargeRepairs(t *testing.T) { //nolint:paralleltest // It measures.
	servers.SkipIfShort(t)
	for _, tt := range []struct {
		driver dbtest.Driver
		// The event i has a random ID, and is i times 10 ms old.
		id, at string
	}{
		{dbtest.PGX, "md5(i::text)", "now() - make_interval(secs => i / 100.0)"},
		{dbtest.MySQL, "md5(i)", "utc_timestamp(6) - interval i * 10000 microsecond"},
		{dbtest.Modernc, "hex(randomblob(16))", "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', (-i / 100.0) || ' seconds')"},
	} {
		t.Run(tt.driver.Name, func(t *testing.T) {
			s := tt.driver.OpenSmall(t, 4)
			if s.Is("SQLite") {
				s.Exec(t, "pragma journal_mode = wal")
			}
			s.Exec(t, fmt.Sprintf(`insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at)
				with recursive n (i) as (select 0 union all select i + 1 from n where i < 999)
				select 'label', %s, 'orders', %s from (select a.i * 1000 + b.i as i from n a cross join n b) numbers`, tt.id, tt.at))
			// The command is a process of its own, so on SQLite it does not queue with the handler.
			view, err := sqlstore.New(t.Context(), reopen(t, s), tt.driver.Dialect, sqlstore.ForOperators())
			require.NoError(t, err)
			run := func(line string) string {
				var out strings.Builder
				beside(t, s, line, func() {
					err = operator.Run(t.Context(), operator.WithLogger(view, watermill.NopLogger{}), strings.Fields("--yes "+line), nil, &out)
				})
				require.NoError(t, err)
				return out.String()
			}

			run("pause label")
			run("forget label --since 2001-01-01T00:00:00Z")
			require.Zero(t, dbtest.SelectInt(t, s.Pool, "select count(*) from idempotency_claim where subscriber_id = 'label'"))

			for n := range 10_000 {
				e := parked.Event{Name: "label", SubscriberID: "label", EventID: fmt.Sprint("flood/", n), Key: "flood", Message: message.NewMessage("", nil)}
				require.NoError(t, parked.Store(s).ParkingTable().Park(t.Context(), e, parked.Failure{State: parked.Stuck}, parked.Limits{}))
			}
			require.Contains(t, run("discard-key label flood/0"), "10,000 events")
			require.Equal(t, 10_000, strings.Count(run("changes label"), "flood/"))
		})
	}
}

// reopen returns a second pool for SQLite. A server treats all connections alike.
func reopen(t *testing.T, s dbtest.Subject) *sql.DB {
	t.Helper()
	if !s.Is("SQLite") {
		return s.Pool
	}
	var file string
	require.NoError(t, s.Pool.QueryRowContext(t.Context(), "select file from pragma_database_list").Scan(&file))
	return dbtest.OpenDB(t, "sqlite", file+"?_pragma=busy_timeout(5000)", 2)
}

// beside logs how long do takes, and how another handler fares meanwhile.
func beside(t *testing.T, store idempotency.Store, name string, do func()) {
	t.Helper()
	var isOver atomic.Bool
	var other sync.WaitGroup
	var slowest time.Duration
	var err error
	events := 0
	other.Go(func() {
		for ; !isOver.Load() && err == nil; <-time.After(time.Millisecond) {
			began := time.Now()
			var tx idempotency.Tx
			if tx, _, err = store.Claim(t.Context(), idempotency.Claim{SubscriberID: "other", EventID: rand.Text()}); err == nil {
				err = tx.Commit(t.Context(), nil)
			}
			events, slowest = events+1, max(slowest, time.Since(began))
		}
	})
	began := time.Now()
	do()
	took := time.Since(began)
	isOver.Store(true)
	other.Wait()
	t.Logf("%-42s %5.1f s; the other handler had %4.0f events a second, and its slowest took %v",
		name, took.Seconds(), float64(events)/took.Seconds(), slowest.Round(time.Millisecond))
	require.NoError(t, err)
}
