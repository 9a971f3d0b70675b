package rollback

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestRoundTrips(t *testing.T) {
	t.Parallel()
	s := open(t, "pgx")

	for writes, want := range map[int]int{1: 3, 10: 21, 200: 262} {
		require.Equal(t, writes+2, s.wire.Count(s.writer(t, withoutOption, writes)))
		require.Equal(t, want, s.wire.Count(s.writer(t, readCommitted, writes)))
	}
}

// BenchmarkStatementRollback alternates events with and without the option, and reports the median
// time of each.
//
// These are the medians of 101 events with empty payloads, without and with the option. The extra
// round trips stop after the 60th write.
//
//	Inserts  Round trips with postgres  Time with postgres  Time with sqlstore and lib/pq
//	1        3 → 3                      1.06 → 1.11 ms      1.46 → 1.60 ms
//	10       12 → 21                    2.9 → 4.1 ms        3.3 → 4.2 ms
//	200      202 → 262                  30 → 35 ms          34 → 40 ms
func BenchmarkStatementRollback(b *testing.B) {
	for _, clientName := range []string{"pgx", "pq"} {
		for _, writes := range []int{1, 10, 200} {
			b.Run(fmt.Sprintf("%s/writes=%d", clientName, writes), func(b *testing.B) {
				s := open(b, clientName)
				variants := map[string]func(){"off": s.writer(b, withoutOption, writes), "on": s.writer(b, readCommitted, writes)}

				times := make(map[string][]time.Duration)
				for b.Loop() {
					for name, deliver := range variants {
						start := time.Now()
						deliver()
						times[name] = append(times[name], time.Since(start))
					}
				}

				for name, took := range times {
					slices.Sort(took)
					b.ReportMetric(took[len(took)/2].Seconds()*1000, name+"-ms")

					// lib/pq has connections of its own, which the wire doesn't see.
					if clientName == "pgx" {
						b.ReportMetric(float64(s.wire.Count(variants[name])), name+"-trips")
					}
				}
			})
		}
	}
}

// writer returns a function that processes one event with the given number of inserts.
func (s *service) writer(tb testing.TB, subscriberID string, writes int) func() {
	tb.Helper()
	require.NoError(tb, s.onPool.exec(tb.Context(), "create table if not exists "+s.schema+".entry (id serial primary key)"))

	deliver := s.consumer(tb, subscriberID, func(ctx context.Context) {
		for range writes {
			require.NoError(tb, s.db.exec(ctx, "insert into "+s.schema+".entry default values"))
		}
	})
	return func() { require.NoError(tb, deliver()) }
}
