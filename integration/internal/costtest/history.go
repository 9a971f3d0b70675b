package costtest

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/search"
)

const (
	busyKey = "busy"

	// historyRows is the number of claims, of calls and of changes. Every other one has the busy key.
	historyRows = 8000

	// batchClaims is the number of further claims of the busy key that have one time.
	batchClaims = 500

	// openCalls is the number of old calls without a response. Half of them have the busy key.
	openCalls = 60

	pageSize = 50

	// onePage allows for a page from each of the three tables. SQLite's meter counts several pages of
	// the file for each row that it finds through an index.
	onePage = 20 * pageSize
)

// History checks that a page of an ordering key's history reads about a page, wherever it lies, and
// that the retention reads only the calls that it changes.
func History(t *testing.T, open func(t *testing.T) *Meter) {
	t.Helper()

	for name, statistics := range map[string]struct {
		oldRows      int
		isOld, isNew bool
	}{
		"NeverAnalyzed":       {},
		"AnalyzedWhenEmpty":   {isOld: true},
		"AnalyzedWithoutKeys": {isOld: true, oldRows: 2000},
		"Analyzed":            {isNew: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := open(t)
			m.start(t)

			const firstOld = 100_000
			m.insertClaims(t, "null", m.Ago, firstOld, firstOld+statistics.oldRows)
			m.Insert(t, m.callTable(), "'capture', i, '1', '1', "+m.Ago+", 1, '', "+m.Ago, firstOld, firstOld+statistics.oldRows)
			m.insertChanges(t, "null", firstOld, firstOld+statistics.oldRows)
			if statistics.isOld {
				m.analyze(t)
			}

			batchAt := m.fillHistory(t)
			if statistics.isNew {
				m.analyze(t)
			}

			m.readHistory(t, batchAt)
			m.detachCalls(t)
		})
	}
}

// fillHistory returns the time of the batch, which lies among the other claims.
func (m *Meter) fillHistory(t *testing.T) time.Time {
	t.Helper()

	key := m.bytes("case i % 2 when 0 then '" + busyKey + "' else " + tables.Choose(m.Dialect, "i::text", "i", "i") + " end")
	m.insertClaims(t, key, m.Ago, 0, historyRows)
	m.insertChanges(t, key, 0, historyRows)
	m.insertCalls(t, key, "'1'", 0, historyRows)
	m.insertCalls(t, key, "null", historyRows, historyRows+openCalls)

	batchAt := time.Now().Add(-historyRows / 4 * time.Second).Truncate(time.Second)
	m.insertClaims(t, m.bytes("'"+busyKey+"'"), "'"+m.parts.Tables.FormatTime(batchAt)+"'", historyRows, historyRows+batchClaims)
	return batchAt
}

func (m *Meter) readHistory(t *testing.T, batchAt time.Time) {
	t.Helper()
	ctx, searcher := t.Context(), m.parts.Search

	// readPage has the queries of package operator, and returns the number of steps.
	readPage := func(name, key string, before time.Time, limit int) int {
		var from time.Time
		var past search.Past
		m.checkReads(t, []Operation{
			{"start of " + name, onePage, func() (err error) {
				from, err = searcher.NthNewest(ctx, key, before, pageSize-1)
				return err
			}},
			{"row before " + name, byKey, func() error { return dbtest.ErrorOf(searcher.NthNewest(ctx, key, from, 0)) }},
			{name, limit, func() (err error) {
				past, err = searcher.Past(ctx, key, search.Period{From: from, Before: before})
				return err
			}},
		})
		return len(past.Claims) + len(past.Calls) + len(past.Changes)
	}
	ago := func(seconds time.Duration) time.Time { return time.Now().Add(-seconds * time.Second) }

	require.GreaterOrEqual(t, readPage("the latest page", busyKey, time.Time{}, onePage), pageSize)
	require.GreaterOrEqual(t, readPage("a page in the middle", busyKey, ago(historyRows/2), onePage), pageSize)
	require.GreaterOrEqual(t, readPage("a page near the start", busyKey, ago(historyRows-500), onePage), pageSize)
	require.GreaterOrEqual(t, readPage("the page before a batch", busyKey, batchAt, onePage), pageSize)
	require.GreaterOrEqual(t, readPage("a batch", busyKey, batchAt.Add(time.Second), onePage+6*batchClaims), batchClaims)
	require.Zero(t, readPage("a page before the start", busyKey, ago(2*historyRows), byKey))
	require.Equal(t, 3, readPage("a short history", "4711", time.Time{}, byKey))
	require.Zero(t, readPage("an unknown key", "none", time.Time{}, byKey))

	var open search.Open
	m.checkReads(t, []Operation{
		{"unfinished steps", byKey + 5*openCalls, func() (err error) {
			open, err = searcher.Open(ctx, busyKey, pageSize)
			return err
		}},
		{"KeyNames", byKey, func() error { return dbtest.ErrorOf(m.parts.Audit.KeyNames(ctx)) }},
	})
	require.Len(t, open.Calls, openCalls/2)
}

// detachCalls purges a subscriber that has only calls.
func (m *Meter) detachCalls(t *testing.T) {
	t.Helper()

	purge := func(olderThan time.Duration) func() error {
		return func() error { return dbtest.ErrorOf(m.Purge(t.Context(), caller, olderThan)) }
	}

	// SQLite's meter also counts the pages that an update writes, in the table and in each index.
	perCall := tables.Choose(m.Dialect, 3, 4, 30)
	idle := byKey + 5*openCalls
	m.checkReads(t, []Operation{
		{"Purge without old calls", byKey, purge(24 * time.Hour)},
		{"Purge of a few calls", idle + perCall*400, purge((historyRows - 100) * time.Second)},
		{"Purge of all calls", idle + perCall*historyRows, purge(0)},
		{"Purge after a purge", idle, purge(0)},
	})

	var left int
	require.NoError(t, m.Pool.QueryRowContext(t.Context(), "select count(ordering_key) from "+m.Schema+".idempotency_call").Scan(&left))
	require.Equal(t, openCalls, left, "only the calls without a response keep their events")
}

// caller is the subscriber that has made the calls.
const caller = "payments"

// insertClaims takes SQL for the ordering key and the time of row i.
func (m *Meter) insertClaims(t *testing.T, key, at string, from, to int) {
	t.Helper()
	m.Insert(t, "idempotency_claim (subscriber_id, event_id, topic, claimed_at, ordering_key)", "'shipping', i, 'orders', "+at+", "+key, from, to)
}

func (m *Meter) insertCalls(t *testing.T, key, answer string, from, to int) {
	t.Helper()
	m.Insert(t, "idempotency_call", "'capture', i, '1', "+answer+", "+m.Ago+", 1, '', "+m.Ago+", '"+caller+"', i, "+key, from, to)
}

func (m *Meter) insertChanges(t *testing.T, key string, from, to int) {
	t.Helper()
	m.Insert(t, "idempotency_change", "i, '', 'shipping', "+m.Ago+", 'ann', 'retry', '', "+key, from, to)
}

// callTable is for [Meter.Insert], and has the columns of a call without an event.
func (m *Meter) callTable() string {
	key := tables.Choose(m.Dialect, "key", "call_key", "key")
	return "idempotency_call (name, " + key + ", request, answer, begun_at, attempts, holder, held_until)"
}

// bytes converts an SQL expression to the type of an ordering key.
func (m *Meter) bytes(value string) string {
	return "cast(" + tables.Choose(m.Dialect, "("+value+")::text as bytea", value+" as binary", value+" as blob") + ")"
}

func (m *Meter) analyze(t *testing.T) {
	t.Helper()
	for _, table := range Tables {
		m.Load(t, m.Analyze+"{schema}."+table)
	}
}
