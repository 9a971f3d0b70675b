package drivertest

import (
	"fmt"
	"testing"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/parked"
	"github.com/watermill-idempotency/idempotency/internal/database/tables"
	"github.com/watermill-idempotency/idempotency/internal/database/tables/parkedevents"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

// TestCostOfParking fills an empty table with one key, and then with many. The work for one event must not grow, whatever the statistics.
func TestCostOfParking(t *testing.T) {
	t.Parallel()
	onPostgreSQL := func(t *testing.T, variable string) *meter {
		m := meterPostgreSQL(t, variable)
		m.Exec(t, "set auto_explain.log_nested_statements = on")
		return m
	}
	for name, open := range map[string]func(t *testing.T) *meter{
		"PostgreSQL":   func(t *testing.T) *meter { return onPostgreSQL(t, pgtest.URLVariable) },
		"PostgreSQL18": func(t *testing.T) *meter { return onPostgreSQL(t, "IDEMPOTENCY_POSTGRES18_URL") },
		"MySQL":        func(t *testing.T) *meter { return meterMySQL(t, "multiStatements=true&sql_safe_updates=1") },
		"SQLite":       meterSQLite,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := open(t)
			y := migratedYard(t, m.Store)
			y.NoError(y.Check(y.ctx))
			switch m.dialect.(type) {
			case tables.PostgreSQL:
				m.Exec(t, "alter table {schema}.idempotency_parked set (autovacuum_enabled = off)")
			case tables.MySQL:
				m.Exec(t, "alter table {schema}.idempotency_parked stats_auto_recalc = 0")
			}
			m.load(t, m.analyze+"{schema}.idempotency_parked")
			y.park(stuck, "x")
			line := parkedevents.GateArgs(&parked.Gate{Name: y.name, Key: "x"}, "")[0]
			for i, rows := range []string{
				fmt.Sprintf("'%s', 0, 'behind'", line),
				"i, 1, case i % 3 when 0 then 'stuck' when 1 then 'retrying' else 'unavailable' end",
			} {
				m.insert(t, `idempotency_parked (line, line_events, state, name, place, bytes, event_hash, content_hash, error_group, joined,
						attempts, failures, despite_claim, parked_at, failed_at, due_at, subscriber_id, event_id)`,
					rows+", 'shipping', 9000000000000000 + i, 0, i, '', 'ffffffffffffffff', 0, 0, 0, false, 1, 1, 9000000000000000, 'shipping', i", i*manyParked, (i+1)*manyParked)
				y.NoError(y.Serve(y.ctx, y.name))
				m.measureParking(y, fmt.Sprint(i, " old"))
				m.load(t, m.analyze+"{schema}.idempotency_parked")
				m.measureParking(y, fmt.Sprint(i, " new"))
			}
			statements := y.Table.(*parkedevents.Table).Statements
			// With one connection, MySQL gets the form of the gate that locks.
			statements.Gate = ""
			y.Empty(unsent(statements, m.sent), "add an operation that executes these statements")

			// This group takes several turns, and leaves the events of other groups alone.
			y.Equal(manyParked, y.count(y.operator.DiscardGroup(y.ctx, y.groups()[0].Token)))
			y.Len(y.groups(), 1)
		})
	}
}

const manyParked = 2000

func (m *meter) measureParking(y yard, round string) {
	const few, all = 400, 25 * manyParked
	a1, a2, a3 := "a1 "+round, "a2 "+round, "a3 "+round
	var e, next *parked.Leased
	for _, op := range []operation{
		{"open gate", few, func() error { y.False(y.isClosed("a", a1)); return nil }},
		{"closed gate", few, func() error { y.True(y.isClosed("x", a1)); return nil }},
		{"Park", 2 * few, func() error { y.park(retrying, a1, a2, a3); return nil }},
		{"Park behind many", few, func() error { y.park(behind, "x"+round); return nil }},
		{"Park when full", few, func() error {
			y.ErrorIs(y.Park(y.ctx, y.event("x1"), behind, parked.Limits{KeyEvents: manyParked}), parked.ErrFull)
			return nil
		}},
		{"Lease", few, func() error { e = &y.take(a1)[0]; return y.Hold(y.ctx, *e, time.Hour) }},
		{"Reschedule", few, func() error { return y.Reschedule(y.ctx, *e, parked.Failure{State: parked.Unavailable, IsAside: true}) }},
		{"Probe", few, func() error { return errorOf(y.Probe(y.ctx, y.name, "", time.Hour)) }},
		{"Finish", few, func() (err error) { next, err = y.Finish(y.ctx, y.take(a2)[0], time.Hour); return err }},
		{"Content", few, func() error { return errorOf(y.operator.Content(y.ctx, e.ID, 10)) }},
		{"Retry", few, func() error { return errorOf(y.operator.Retry(y.ctx, e.ID, next.ID)) }},
		{"Discard", few, func() error { return errorOf(y.operator.Discard(y.ctx, e.ID, next.ID)) }},
		{"Serve", all, func() error { return y.Serve(y.ctx, y.name) }},
		{"Stats", all, func() error { return errorOf(y.Stats(y.ctx)) }},
		{"Groups", all, func() error { return errorOf(y.Groups(y.ctx, 10)) }},
		{"List", all, func() error { return errorOf(y.operator.List(y.ctx, parking.Query{Search: "nothing"})) }},
	} {
		before := m.reads()
		y.NoError(op.run(), op.name)
		reads := m.reads() - before
		y.t.Logf("%s, filling %s statistics: %d rows", op.name, round, reads)
		y.LessOrEqual(reads, op.limit, "%s, filling %s statistics", op.name, round)
	}
}
