package costtest

import (
	"cmp"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// DelayedStats checks that operators read only the first delayed messages, whether the table's
// statistics are missing, stale or fresh.
func (m *Meter) DelayedStats(t *testing.T) {
	t.Helper()

	const table, messages = "idempotency_outbox_delayed", 40_000

	db := cmp.Or(m.Others, m.Pool)
	require.NoError(t, outbox.Migrate(t.Context(), db, outbox.WithSchema(m.Schema), outbox.WithDelays()))
	m.start(t)

	// SQLite counts pages. MySQL counts each row again in a temporary table, and also counts its
	// catalog, which has the tables of other tests.
	limit := 2_000
	switch m.Dialect {
	case tables.PostgreSQL{}:
		limit = outboxes.MaxCounted + 100
		m.Exec(t, "alter table {schema}."+table+" set (autovacuum_enabled = off)")
	case tables.MySQL{}:
		limit = 2*outboxes.MaxCounted + 15_000
		m.Exec(t, "alter table {schema}."+table+" stats_auto_recalc = 0")
	}

	fill := func() { m.Insert(t, table+" (id, due_at, envelope)", "i + 1, "+m.Ago+", ''", 0, messages) }
	analyze := func() { m.Load(t, m.Analyze+"{schema}."+table) }
	check := func(name string) {
		var all []idempotency.OutboxStats
		m.checkReads(t, []Operation{{name, limit, func() (err error) {
			all, err = m.parts.Outboxes.ListOutboxes(t.Context())
			return err
		}}})

		all = slices.DeleteFunc(all, func(s idempotency.OutboxStats) bool { return s.Name != "idempotency_outbox" })
		require.EqualValues(t, outboxes.MaxCounted, all[0].Delayed.Messages)
		require.EqualValues(t, messages, all[0].Delayed.NextRow)
	}

	fill()
	check("no statistics")

	analyze()
	check("fresh statistics")

	m.Load(t, "delete from {schema}."+table+" where id between 1 and 1000000")
	analyze()
	fill()
	check("statistics of an empty table")
}
