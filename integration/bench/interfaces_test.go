package bench

import (
	"flag"
	"fmt"
	"io"
	"log/slog"
	"runtime/debug"
	"runtime/metrics"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

var seed = flag.Uint64("seed", 1, "the seed of the event IDs, ordering keys and payloads in BenchmarkInterfaces")

const largeScale = 10

// What does each feature cost through each interface, at its usual size and at ten times that? The
// results are named like store=postgres/cli/export/scale=10, and each is for the whole job:
//
//   - size is the number of events, rows, bytes or handlers, as the tables of jobs say.
//   - ns/op is the time of one run, and cpu-ms the CPU time of this process and the server together.
//   - statements are counted at the driver, and include BEGIN, COMMIT and a running service's polls.
//   - rows-read and buffers come from the server, if it tells.
//   - peak-MB is explained at [peakMemory].
//
// These are results for the postgres store that docs/performance.md leaves out, from one run each.
// The time of discard-outbox includes a wait of one second.
//
//	Job                        Sizes                    Time in ms     Statements   Peak MB
//	Processing a JSON event    1 → 10 MB                10 → 91        -            3 → 29
//	Storing an outbox message  10 → 100 MB              330 → 3,600    -            43 → 439
//	Forwarding it              10 → 100 MB              78 → 890       -            40 → 367
//	A search without a match   20,000 → 200,000 claims  67 → 230       399 → 687    1 → 4
//	parked ID                  300 → 3,000 parked       4 → 4          17 → 17      0 → 0
//	export                     300 → 3,000 parked       31 → 290       22 → 42      5 → 18
//	dismiss-group              99 → 990 failed          12 → 160       10 → 42      1 → 5
//	discard-outbox --topic     2,500 → 25,000 messages  1,200 → 2,800  325 → 2,683  12 → 13
//	purge-calls                2,000 → 20,000 calls     20 → 76        48 → 174     0 → 1
//	Reading through store.DB() 100,000 → 1M rows        60 → 510       -            6 → 57
//	Reading from the pool      100,000 → 1M rows        43 → 470       -            2 → 4
//	A metrics scrape           20,000 → 200,000 claims  38 → 35        49 → 49      1 → 1
//	The web UI's overview      20,000 → 200,000 claims  61 → 79        111 → 101    2 → 5
//
// With sqlstore, reading the million rows took about twice as long as on the pool, and needed 220 to
// 250 MB.
//
// To try other inputs, change the seed:
//
//	IDEMPOTENCY_TEST_LONG=1 go test ./integration/bench -run '^$' -bench Interfaces -benchtime=1x -timeout 1h -seed=20270108
func BenchmarkInterfaces(b *testing.B) {
	if !isLong() {
		b.Skip("takes ten minutes; set IDEMPOTENCY_TEST_LONG=1")
	}

	// A log line would break the line of results, and a recorded one would count as memory.
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(io.Discard, nil)))

	b.Run("store=postgres", func(b *testing.B) { runAllJobs(b, openPgxBackend) })
	b.Run("store=mysql", func(b *testing.B) { runAllJobs(b, openMariaDBBackend) })
	b.Run("store=sqlite", func(b *testing.B) { runAllJobs(b, openSQLiteBackend) })

	// The operator's jobs would send the same statements through the same driver as on postgres.
	b.Run("store=sqlstore", func(b *testing.B) { runServiceJobs(b, openStdlibBackend) })
}

// job is one use of a feature. Only its work is measured.
type job struct {
	name      string
	usualSize int
	setup     step
	work      step
	check     check
}

type step func(*trial)

// check calls work, and fails unless that had the effect that the job is about.
type check func(t *trial, work func())

// trial is one run of a job.
type trial struct {
	*testing.B
	*shop

	size int
}

func runAllJobs(b *testing.B, open func(*testing.B) *backend) {
	b.Helper()
	runServiceJobs(b, open)
	runOperatorJobs(b, open)
}

func runServiceJobs(b *testing.B, open func(*testing.B) *backend) {
	b.Helper()
	for _, j := range serviceJobs {
		j.atBothScales(b, func(b *testing.B, scale int) *shop {
			b.Helper()
			return newShop(open(b), scale)
		})
	}
}

// runOperatorJobs shares a database for each scale, because it takes long to fill. A repair uses up
// its target, so a job that's repeated, as with -count, starts a new database.
func runOperatorJobs(b *testing.B, open func(*testing.B) *backend) {
	b.Helper()
	shops := map[int]*shop{}
	for _, j := range operatorJobs {
		hasRun := map[int]bool{}
		j.atBothScales(b, func(_ *testing.B, scale int) *shop {
			if shops[scale] == nil || hasRun[scale] {
				shops[scale] = newShop(open(b), scale)
			}
			hasRun[scale] = true
			return shops[scale]
		})
	}
}

func (j job) atBothScales(b *testing.B, shopFor func(b *testing.B, scale int) *shop) {
	b.Helper()
	for _, scale := range []int{1, largeScale} {
		b.Run(fmt.Sprint(j.name, "/scale=", scale), func(b *testing.B) {
			t := &trial{B: b, shop: shopFor(b, scale), size: j.usualSize * scale}
			j.setup(t)
			j.check(t, func() { t.measure(j.work) })
		})
	}
}

func (t *trial) measure(work step) {
	t.awaitBackgroundWork()
	readsBefore := t.db.reads(t.B)
	statementsBefore := t.db.statements.Load()

	var took time.Duration
	var used usage
	peak := peakMemory(func() {
		used = t.db.measure(t.B, 1, func() {
			began := time.Now()
			work(t)
			took = time.Since(began)

			t.awaitBackgroundWork()
		})
	})

	t.ReportMetric(float64(t.size), "size")
	t.ReportMetric(float64(took), "ns/op")
	t.ReportMetric((used["client-µs"]+used["server-µs"])/1000, "cpu-ms")
	t.ReportMetric(float64(t.db.statements.Load()-statementsBefore), "statements")
	t.ReportMetric(float64(peak)/1e6, "peak-MB")
	for unit, reads := range t.db.reads(t.B) {
		t.ReportMetric(reads-readsBefore[unit], unit)
	}
}

// awaitBackgroundWork waits until a running service does little more than poll. Its startup checks
// and its deletions of published messages then count toward the work that caused them.
func (t *trial) awaitBackgroundWork() {
	const period, pollStatements = 200 * time.Millisecond, 15

	for isBusy := t.isServing; isBusy; {
		before := t.db.statements.Load()
		<-time.After(period)
		isBusy = t.db.statements.Load()-before > pollStatements
	}
}

// peakMemory returns how far the memory that the Go runtime holds rises during run. That's close to
// the rise of the resident set: it includes stacks and uncollected garbage, but not SQLite's own
// memory. It's sampled every 5 ms, which is enough because the runtime gives memory back slowly.
func peakMemory(run func()) uint64 {
	samples := []metrics.Sample{{Name: "/memory/classes/total:bytes"}, {Name: "/memory/classes/heap/released:bytes"}}
	held := func() uint64 {
		metrics.Read(samples)
		return samples[0].Value.Uint64() - samples[1].Value.Uint64()
	}

	// What the setup has left in a sync.Pool takes two collections to go.
	debug.FreeOSMemory()
	debug.FreeOSMemory()
	before := held()
	peak := before

	done := make(chan struct{})
	var sampler sync.WaitGroup
	sampler.Go(func() {
		ticks := time.Tick(5 * time.Millisecond)
		for isRunning := true; isRunning; {
			select {
			case <-ticks:
			case <-done:
				isRunning = false
			}
			peak = max(peak, held())
		}
	})

	func() {
		defer close(done)
		run()
	}()
	sampler.Wait()
	return peak - before
}

// steps runs several steps in order.
func steps(all ...step) step {
	return func(t *trial) {
		for _, run := range all {
			run(t)
		}
	}
}

// adds checks that a table gains a row for each item of the job. It may have a WHERE clause.
func adds(table string) check {
	return changes(table, func(size int) int { return size })
}

// removes checks that a table loses a row for each item of the job.
func removes(table string) check {
	return changes(table, func(size int) int { return -size })
}

// changesBy checks that a table gains this many rows, whatever the size of the job.
func changesBy(table string, rows int) check {
	return changes(table, func(int) int { return rows })
}

func changes(table string, gain func(size int) int) check {
	return func(t *trial, work func()) {
		count := func() int { return t.db.number(t.B, "select count(*) from "+table) }
		before := count()

		work()

		if t.isServing {
			await.Value(t, before+gain(t.size), count, table)
		}
		require.Equal(t, before+gain(t.size), count(), table)
	}
}

func leavesEmpty(table string) check {
	return func(t *trial, work func()) {
		work()
		await.Value(t, 0, func() int { return t.db.number(t.B, "select count(*) from "+table) }, table)
	}
}

// both combines two checks.
func both(first, second check) check {
	return func(t *trial, work func()) {
		first(t, func() { second(t, work) })
	}
}
