package bench

import (
	"context"
	"crypto/sha256"
	"fmt"
	"testing"
	"time"

	"github.com/google/uuid"
	"github.com/stretchr/testify/require"
)

// Which resources does a new event with a random ID take? The figure for the write-ahead log includes all other users of the server.
//
// The handler publishes nothing, and 32 events are in flight, each on its own connection.
func BenchmarkSizing(b *testing.B) {
	db := setup(b, mostAtOnce, 0)
	load := process(b, "", mostAtOnce, random(db.middleware(b)))
	query := func(text string) (n float64) {
		require.NoError(b, db.pool.QueryRow(b.Context(), text).Scan(&n))
		return n
	}
	used := func() (cpu time.Duration, wal float64) {
		return processCPU(b), query("select pg_current_wal_lsn() - '0/0'")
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

// How much space does a claim take on PostgreSQL once retention has replaced all claims several
// times? The table is vacuumed whenever a fifth of its rows are dead, as autovacuum does by default.
// A long transaction elsewhere on the server inflates the result.
//
// In a new table, a claim took about 260 bytes, including indexes.
func BenchmarkSizingSteadyState(b *testing.B) {
	for name, keySQL := range map[string]string{"none": "null", "number": orderNumber, "uuid": "gen_random_uuid()::text::bytea"} {
		b.Run("key="+name, func(b *testing.B) { measureSteadyState(b, keySQL) })
	}
}

// orderNumber is the SQL for an ordering key of eight digits.
const orderNumber = "(1e7 + floor(random() * 9e7))::text::bytea"

func measureSteadyState(b *testing.B, keySQL string) {
	b.Helper()
	const claims, vacuumsPerPeriod, periods = 50_000, 5, 6
	const expiring = claims / vacuumsPerPeriod

	db := openPgxBackend(b)
	bytesPerClaim := func() float64 {
		return float64(db.number(b, "select pg_total_relation_size('idempotency_claim')")) / claims
	}

	db.addClaims(b, claims, keySQL)
	b.ReportMetric(bytesPerClaim(), "new-B/claim")

	for range periods * vacuumsPerPeriod {
		db.addClaims(b, expiring, keySQL)
		db.exec(b, fmt.Sprintf(`delete from idempotency_claim where ctid = any(array(
			select ctid from idempotency_claim where subscriber_id = 'shipping' order by claimed_at limit %d))`, expiring))
		db.exec(b, "vacuum idempotency_claim")
	}

	require.Equal(b, claims, db.number(b, "select count(*) from idempotency_claim"))
	b.ReportMetric(bytesPerClaim(), "steady-B/claim")
}

// How much WAL do full-page writes add to an event of [BenchmarkProduction]? PostgreSQL logs a whole
// page the first time it changes after a checkpoint, and in a large table, nearly every random event
// ID lands on a different index page.
func BenchmarkSizingCheckpoint(b *testing.B) {
	const claims, events = 500_000, 300

	db := openPgxBackend(b)
	db.addClaims(b, claims, orderNumber)
	db.exec(b, "vacuum analyze idempotency_claim")
	service := startProduction(b, db, 1)
	load := service.contender(b, "library", 8)

	db.exec(b, "checkpoint")
	load.take(events)
	b.ReportMetric(service.turns[0]["wal-B"], "after-checkpoint-wal-B/op")

	// These claims change almost every page of the primary key.
	db.addClaims(b, claims/10, orderNumber)
	load.take(events)
	b.ReportMetric(service.turns[1]["wal-B"], "later-wal-B/op")
}

// How much of an event's CPU time goes into the SHA-256 of its payload? A CPU with SHA instructions
// is several times faster at this.
//
// Without those instructions (sha_ni or sha2 in /proc/cpuinfo), hashing took about 8 µs per KiB.
// That was 3% of the service's CPU time with 1 KiB payloads, and half with 100 KiB.
//
// Hashing doesn't affect round trips, storage or the database's CPU time.
func BenchmarkSizingSHA256(b *testing.B) {
	const hashes = 50_000

	before := processCPU(b)
	for range hashes {
		sha256.Sum256(payload)
	}
	b.ReportMetric(float64(processCPU(b)-before)/hashes, "ns/op")
}

// addClaims inserts claims with random event IDs. Each gets its own time, as a real claim does,
// because an index stores equal values more compactly.
func (db *backend) addClaims(b *testing.B, n int, keySQL string) {
	b.Helper()
	db.exec(b, fmt.Sprintf(`insert into idempotency_claim (subscriber_id, event_id, topic, fingerprint, claimed_at, ordering_key)
		select 'shipping', gen_random_uuid(), 'orders', sha256(''), clock_timestamp(), %s from generate_series(1, %d)`, keySQL, n))
}

// random replaces event IDs by random ones.
func random(handle func(ctx context.Context, eventID string) error) func(ctx context.Context, _ string) error {
	return func(ctx context.Context, _ string) error { return handle(ctx, uuid.NewString()) }
}
