package costtest

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// LongCallPurge checks that a purge of calls reads each call a few times and takes a few statements for a page, with or without
// statistics, and that the number of calls is estimated without reading them.
func (m *Meter) LongCallPurge(t *testing.T, calls int) {
	t.Helper()
	// Insert makes at most 40,000 rows. Every fourth call has another name, and is kept.
	for from := 0; from < calls; from += 40_000 {
		m.Insert(t, m.callTable(), "case i % 4 when 0 then 'email' else 'capture' end, i, '1', '1', "+m.Ago+", 1, '', "+m.Ago, from, min(from+40_000, calls))
	}
	key := tables.Choose(m.Dialect, "key", "call_key", "key")
	m.Load(t, "update {schema}.idempotency_call set answer = null where name = 'capture' and "+key+" = '1'")
	m.start(t)
	measure := func(what string, maxRows, maxStatements int, do func()) {
		rows := m.Reads()
		statements := len(m.Sent)
		do()
		statements = len(m.Sent) - statements
		rows = m.Reads() - rows
		t.Logf("%s of %d calls: %d statements, %d rows", what, calls, statements, rows)
		require.LessOrEqual(t, rows, maxRows, what)
		require.LessOrEqual(t, statements, maxStatements, what)
	}
	count := func(want int) {
		m.Load(t, m.Analyze+"{schema}.idempotency_call")
		measure("count", 10_000, 3, func() {
			got, err := m.CountCalls(t.Context())
			require.NoError(t, err)
			require.InEpsilon(t, want, got, 0.3)
		})
	}
	purge := func(what string, isDryRun bool) {
		measure(what, 4*calls, 6*(calls/1000+1), func() {
			got, err := m.parts.Calls.PurgeCalls(t.Context(), "capture", time.Now().Add(time.Hour), isDryRun)
			require.NoError(t, err)
			require.EqualValues(t, calls*3/4-1, got.Deleted)
			require.EqualValues(t, 1, got.Kept, "a call without an answer stays")
		})
	}

	purge("dry run", true)
	count(calls)
	purge("purge", false)
	// InnoDB counts deleted rows until its own background purge has removed them.
	if _, isMySQL := m.Dialect.(tables.MySQL); !isMySQL {
		count(calls / 4)
	}
}
