package pgtest

import (
	"fmt"
	"sync/atomic"
	"testing"
)

// Loan is a schema that tests use one after another, because creating its tables takes longer than most tests do.
type Loan struct {
	Schema string

	tb  testing.TB
	url string
	// shape is the result of shapeQuery after [Loan.Prepare].
	shape string
}

// shapeQuery has another result as soon as something in the schema is created, changed, granted, dropped or analyzed.
const shapeQuery = `with own (oids) as (
		select array(select objid from pg_depend where refclassid = 'pg_namespace'::regclass and refobjid = to_regnamespace('%s'))
	)
	select count(*) || ' ' || coalesce(sum(xmin::text::bigint), 0) from own, lateral (
		select xmin from pg_namespace where nspname = '%[1]s'
		union all select xmin from pg_class where oid = any(oids)
		union all select xmin from pg_proc where oid = any(oids)
		union all select xmin from pg_type where oid = any(oids)
		union all select xmin from pg_attribute where attrelid = any(oids)
		union all select xmin from pg_index where indrelid = any(oids)
		union all select xmin from pg_description where objoid = any(oids)
		union all select xmin from pg_statistic where starelid = any(oids)
		union all select xmin from pg_depend where refclassid = 'pg_class'::regclass and refobjid = any(oids)
	) catalog`

// deleteRows takes locks, so that it waits for transactions that the last test has left to the server.
const deleteRows = `do $$ declare r record; begin
		for r in select oid::regclass as name, relkind from pg_class where relkind in ('r', 'S') and oid = any(array(
			select objid from pg_depend where refclassid = 'pg_namespace'::regclass and refobjid = '%s'::regnamespace
		)) loop
			execute format(case r.relkind when 'r' then 'lock %%s in exclusive mode; delete from %%1$s' else 'select setval(%%L, 1, false)' end, r.name);
		end loop;
	end $$`

var (
	loans     shelf[Loan]
	borrowers atomic.Int64
)

// Borrow returns a schema for the time of the test. It is empty, or has the tables of an earlier test of that kind without their rows.
// A test may change the tables, and no other test gets them then.
func Borrow(tb testing.TB, kind string) *Loan {
	tb.Helper()
	url := URL(tb)
	l, isUsed := loans.take(url + kind)
	if !isUsed {
		l = Loan{Schema: newName(), url: url}
	}
	l.tb = tb
	borrowers.Add(1)
	tb.Cleanup(func() { l.giveBack(url + kind) })
	if isUsed {
		execute(tb, url, fmt.Sprintf(deleteRows, l.Schema))
	} else {
		execute(tb, url, "create schema "+l.Schema)
	}
	return &l
}

// Prepare calls create if the schema is empty. All tests of a kind must create the same tables in the same database, and no rows.
func (l *Loan) Prepare(create func()) {
	l.tb.Helper()
	if l.shape == "" {
		create()
		l.shape = execute(l.tb, l.url, fmt.Sprintf(shapeQuery, l.Schema))
	}
}

func (l *Loan) giveBack(kind string) {
	// Nothing runs when the process ends, so the last borrower drops all schemas.
	defer func() {
		if borrowers.Add(-1) == 0 {
			for _, unused := range loans.takeAll() {
				dropSchema(l.tb, unused.url, unused.Schema)
			}
		}
	}()
	if l.tb.Failed() || l.shape != execute(l.tb, l.url, fmt.Sprintf(shapeQuery, l.Schema)) {
		dropSchema(l.tb, l.url, l.Schema)
		return
	}
	loans.put(kind, *l)
}
