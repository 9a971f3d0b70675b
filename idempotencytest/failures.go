package idempotencytest

import (
	"fmt"
	"slices"
	"time"
)

// lateWorkTimeout is how long to wait for a goroutine that has outlived its handler.
const lateWorkTimeout = 250 * time.Millisecond

// reasonFewerStatements explains why a run never reached the statement that it was meant to
// disrupt.
const reasonFewerStatements = "the service sent fewer statements than in its first run"

// testCrashesAndSQLErrors plays two runs for each statement: one crashes the service right after
// the statement, and the other makes the statement fail.
func (t *crashTest) testCrashesAndSQLErrors() *finding {
	seesEventTx := slices.ContainsFunc(t.baseline.statements, func(stmt statement) bool { return stmt.inEventTx })
	if !seesEventTx {
		t.logNotTried("crashes and SQL errors",
			"Run does not see the event's transaction; open the database with s.Driver and s.DSN")
	}

	for _, stmt := range t.baseline.faultTargets() {
		for _, kind := range []faultKind{faultCrash, faultSQLError} {
			r := t.play(scenario{fault: fault{kind: kind, at: stmt.position}})
			if f := t.checkRun(r); f != nil {
				return f
			}
			if !r.wasInjected(kind) {
				t.logNotTried(fmt.Sprintf("a failure at %q", stmt.summary()), reasonFewerStatements)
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
			t.logNotTried(fmt.Sprintf("a shutdown during event %q", key.EventID), "its handler did not run again")
		}
	}
	return nil
}

// testLateWork looks for a goroutine that uses a handler's context after the handler has returned.
// It waits in a separate run, because a background job could change another run's result during the
// wait.
func (t *crashTest) testLateWork() *finding {
	if !t.hasLateWork.Load() && t.baseline.reply == acked {
		t.play(scenario{lateWorkWait: lateWorkTimeout})
	}
	if !t.hasLateWork.Load() {
		return nil
	}

	return &finding{
		problem: "a statement or a message was refused after its handler had returned, so it is lost",
		cause: "the handler's context has outlived it; " +
			"wait for the goroutine in the handler, or leave the handler out of Install; " +
			"use AfterCommit only for work that may be lost, and with the context that its function gets",
	}
}
