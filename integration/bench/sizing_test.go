package bench

import (
	"context"
	"syscall"
	"testing"
	"time"

	"github.com/google/uuid"
	"github.com/stretchr/testify/require"
)

// Which resources does a new event with a random ID take? The figure for the write-ahead log includes all other users of the server.
func BenchmarkSizing(b *testing.B) {
	db := setup(b, mostAtOnce, 0)
	load := process(b, "", mostAtOnce, random(db.middleware(b)))
	query := func(text string) (n float64) {
		require.NoError(b, db.pool.QueryRow(b.Context(), text).Scan(&n))
		return n
	}
	used := func() (cpu time.Duration, wal float64) {
		var usage syscall.Rusage
		require.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
		return time.Duration(usage.Utime.Nano() + usage.Stime.Nano()), query("select pg_current_wal_lsn() - '0/0'")
	}
	load.take(10 * mostAtOnce)
	events := float64(2000 * *turns)

	cpuBefore, walBefore := used()
	took := load.take(int(events))
	cpu, wal := used()

	claims := db.schema + ".idempotency_claim"
	b.ReportMetric(float64(took)/events, "ns/op")
	b.ReportMetric(float64(cpu-cpuBefore)/events, "service-ns/op")
	b.ReportMetric((wal-walBefore)/events, "wal-B/op")
	b.ReportMetric(query("select pg_total_relation_size('"+claims+"') / count(*) from "+claims), "claim-B/op")
}

// random replaces event IDs by random ones.
func random(handle func(ctx context.Context, eventID string) error) func(ctx context.Context, _ string) error {
	return func(ctx context.Context, _ string) error { return handle(ctx, uuid.NewString()) }
}
