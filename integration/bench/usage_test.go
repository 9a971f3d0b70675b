package bench

import (
	"fmt"
	"os"
	"runtime"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// usage holds the resources that one event took, by their unit.
type usage map[string]float64

// measure returns what each of the events in run used.
//
// The server's CPU time is that of the service's sessions, so it leaves out background work such as
// vacuum. It's only available if the server runs on this machine, under Linux and outside a
// container. The WAL figure includes everyone else who uses the server.
func (db *backend) measure(b *testing.B, events int, run func()) usage {
	b.Helper()
	walBefore := db.number(b, db.sql.walPosition)
	serverBefore := db.sessionCPU(b)
	tripsBefore := db.trips.Load()
	allocsBefore := allocations()
	clientBefore := processCPU(b)

	run()

	used := usage{
		"client-µs": float64((processCPU(b) - clientBefore).Microseconds()),
		"allocs":    float64(allocations() - allocsBefore),
		"trips":     float64(db.trips.Load() - tripsBefore),
		"wal-B":     float64(db.number(b, db.sql.walPosition) - walBefore),
	}
	for id, cpu := range db.sessionCPU(b) {
		// MariaDB reuses threads, so a new session's time may include that of earlier ones.
		if before, ok := serverBefore[id]; ok {
			used["server-µs"] += float64((cpu - before).Microseconds())
		}
	}
	if server, ok := used["server-µs"]; ok {
		used["cpu-µs"] = server + used["client-µs"]
	}

	for unit := range used {
		used[unit] /= float64(events)
	}
	return used
}

// reportUsage reports the median of each figure, and of its ratio between neighboring turns.
func reportUsage(b *testing.B, library, byHand []usage) {
	b.Helper()
	report := func(name string, inTurn func(i int) float64) {
		values := make([]float64, len(library))
		for i := range values {
			values[i] = inTurn(i)
		}
		slices.Sort(values)
		b.ReportMetric(values[len(values)/2], name)
	}

	for unit := range library[0] {
		report(unit+"-library", func(i int) float64 { return library[i][unit] })
		report(unit+"-by-hand", func(i int) float64 { return byHand[i][unit] })
		report(unit+"-ratio", func(i int) float64 { return library[i][unit] / byHand[i][unit] })
	}
}

// sessionCPU returns the CPU time of each of the service's sessions that is visible in /proc.
func (db *backend) sessionCPU(b *testing.B) map[int]time.Duration {
	b.Helper()
	times := map[int]time.Duration{}
	for _, id := range db.sessionIDs(b) {
		stats, err := os.ReadFile(fmt.Sprintf("/proc/%d/schedstat", id))
		if err != nil {
			continue
		}

		var cpu time.Duration
		_, err = fmt.Sscan(string(stats), &cpu)
		require.NoError(b, err)
		times[id] = cpu
	}
	return times
}

func (db *backend) sessionIDs(b *testing.B) []int {
	b.Helper()
	rows, err := db.admin.QueryContext(b.Context(), db.sql.sessions)
	require.NoError(b, err)
	defer func() { _ = rows.Close() }()

	var ids []int
	for rows.Next() {
		var id int
		require.NoError(b, rows.Scan(&id))
		ids = append(ids, id)
	}
	require.NoError(b, rows.Err())
	return ids
}

func processCPU(b *testing.B) time.Duration {
	b.Helper()
	var used syscall.Rusage
	require.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &used))
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}

func allocations() uint64 {
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return stats.Mallocs
}
