package idempotencytest

import (
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
)

// reasonFewerStatements explains why a run never reached the statement that it was meant to
// disrupt.
const reasonFewerStatements = "the service ran fewer statements than on its first run; " +
	"if it has a cache, create the cache in the start function you pass to Run"

// testCrashesAndSQLErrors plays two runs for each statement: one crashes the service right after
// the statement, and the other makes the statement fail.
func (t *crashTest) testCrashesAndSQLErrors() *finding {
	seesEventTx := slices.ContainsFunc(t.baseline.statements, func(stmt proxy.Statement) bool { return stmt.InEventTx })
	if !seesEventTx {
		t.logNotTried("crashes and SQL errors",
			"Run can't see the event's transaction; open the database with Service.Driver and Service.DSN")
	}

	for _, stmt := range t.baseline.faultTargets() {
		for _, kind := range []proxy.FaultKind{proxy.FaultCrash, proxy.FaultSQLError} {
			r := t.play(scenario{fault: proxy.Fault{Kind: kind, At: stmt.Position}})
			if f := t.checkRun(r); f != nil {
				return f
			}
			if !r.wasInjected(kind) {
				t.logNotTried(fmt.Sprintf("a simulated failure at the statement %q", stmt.Summary()), reasonFewerStatements)
			}
		}
	}
	return nil
}

// testShutdowns cancels the message's context once for each combination of event and handler.
func (t *crashTest) testShutdowns() *finding {
	for i, key := range t.baseline.handledKeys() {
		r := t.play(scenario{shutdownAt: i + 1})
		if f := t.checkRun(r); f != nil {
			return f
		}
		if len(r.handledKeys()) < r.scenario.shutdownAt {
			t.logNotTried(fmt.Sprintf("a shutdown during event %q", key.EventID),
				"the handler wasn't called when Run repeated the event; "+
					"if the service has a cache, create the cache in the start function you pass to Run")
		}
	}
	return nil
}
