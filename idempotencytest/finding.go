package idempotencytest

import (
	"fmt"
	"slices"
	"strings"
)

// finding is a bug in the service, or a mistake in the test's setup, in the form that [Run] reports
// it.
type finding struct {
	// problem says what was observed.
	problem string

	// diffs lists the rows or payload fields that show the problem, if there are any.
	diffs []difference

	// cause gives the likely reason, followed by the fix. Use [anyOf] if there are several.
	cause string
}

func (f *finding) String() string {
	var b strings.Builder
	b.WriteString(f.problem)
	for _, diff := range f.diffs {
		b.WriteString(diff.String())
	}
	fmt.Fprintf(&b, "\n    cause: %s", f.cause)
	return b.String()
}

// anyOf lists alternative causes, each on its own line and aligned under "cause:".
func anyOf(causes ...string) string {
	return strings.Join(causes, "\n       or: ")
}

// These phrases are shared by several causes. The test can't see into the service's memory, so the
// one about in-memory state is worded as a possibility.
const (
	fixInMemoryState = "if a count or other state in memory decides the result, " +
		"keep it in a table that the handler's transaction writes, " +
		"because AfterCommit does not save it from a crash; " +
		"if it decides a call, publish a message, and call from that message's handler"

	fixPublishing = "publish through outbox.OpenPublisher and give the message the handler's context, " +
		"or return the message from the handler"

	ranOutsideEventTx = "ran outside the event's transaction; use the transaction that the handler is given"
)

// explainFailedBaseline returns the likely reason why an event wasn't processed even without a
// failure.
func (t *crashTest) explainFailedBaseline() string {
	r := t.baseline

	cause := r.explainUnprocessed()
	if len(r.deliveryTopics) > 1 {
		cause += "; " + r.explainSeveralTopics()
	}
	if r.pendingCallError != "" && len(r.effects) > 0 {
		return anyOf(cause, "Call.Once runs the handler again after a rollback; "+fixInMemoryState)
	}
	return cause
}

// explainUnprocessed returns the most specific reason available for why an event wasn't processed.
func (r *run) explainUnprocessed() string {
	for _, stmt := range r.statements {
		if stmt.failedByItself() && stmt.writesOutsideEventTx() {
			return fmt.Sprintf("%q failed with %q; it %s", stmt.summary(), stmt.errorText, ranOutsideEventTx)
		}
	}

	if errs := r.allErrors(); len(errs) > 0 {
		return errs[len(errs)-1]
	}
	if r.reply == timedOut && r.pendingCallError != "" {
		return "the handler used Call.Once, and the event did not finish in " + replyTimeout.String() +
			"; if Do fails or blocks, let the fake answer; if Do runs SQL, let the fake replace that as well; " +
			"if the operation key changes in each run, take it from the message; see the log of the service"
	}
	if r.middlewareError != "" {
		return r.middlewareError
	}
	return "the handler returned no error; see the log of the service"
}

func (r *run) explainSeveralTopics() string {
	return fmt.Sprintf("the event was sent to all of the topics %q, so set s.Topic to its own", r.deliveryTopics)
}

// explainEffects returns the likely reason why a run's effects differ from the baseline's.
func (t *crashTest) explainEffects(r *run, want, got []string) string {
	if len(got) > len(want) {
		// A "mark" is something that the handler writes to remember that it has made the call.
		const repeatedCall = "if the handler makes the call itself, a retry repeats it, " +
			"and a mark in a row rolls back; " +
			"make the call with Call.Once, " +
			"or give the service an idempotency key that is the same for each delivery; " +
			"to keep a mark, leave the handler out of Install, or write the mark on the real pool, except on SQLite"
		return anyOf(repeatedCall, fixInMemoryState)
	}

	cause := t.explainOutput(r, want, got, "make the call with Call.Once")
	if len(got) == len(want) {
		return anyOf("if the text for s.Effect has a time, a random value or a generated ID, leave that out", cause)
	}
	return cause
}

// explainOutput returns the likely reason why a run's published topics or effects differ from the
// baseline's. fix is the advice for output that's sent after the commit.
func (t *crashTest) explainOutput(r *run, want, got []string, fix string) string {
	// A crash at the commit loses both in-memory state and the work that follows the commit. The
	// two look the same from outside, so name both.
	if len(got) < len(want) && r.scenario.fault.isCrashAtEventCommit() {
		sentAfterCommit := "the process died right after a commit; " +
			"if the service sends it after the commit, as in AfterCommit, " + fix
		return anyOf(sentAfterCommit, fixInMemoryState)
	}
	return t.explainDiffs(r, nil)
}

// explainDiffs returns the likely reason why a run's outcome differs from the baseline's. diffs
// lists the affected tables, and is nil if the difference lies elsewhere.
func (t *crashTest) explainDiffs(r *run, diffs []difference) string {
	if r.scenario.shutdownAt > 0 {
		return anyOf(
			"the handler's context ended; if the handler then returns nil, return the context's error",
			fixInMemoryState,
		)
	}
	if r.swallowed.statement != nil {
		// The handler may expect the error and already use a savepoint, so offer a second cause.
		return anyOf(explainSwallowedError(r.swallowed.statement), fixInMemoryState)
	}

	for _, stmt := range slices.Concat(t.baseline.statements, r.statements) {
		if stmt.writesOutsideEventTx() && stmt.mentionsAnyTable(diffs) {
			return t.explainUnprotectedWrite(stmt)
		}
	}

	return anyOf(
		"the result was different the second time; a crash loses memory, and a rollback does not undo it; "+
			fixInMemoryState,
		`if a throttle or a "seen" mark only saves work, set it in idempotency.AfterCommit, or keep it in a table`,
		"if the handler decides by what it did in another service, keep that state in a table",
	)
}

func explainSwallowedError(stmt *statement) string {
	const ignored = "and the handler ignored the error"

	if !stmt.failedByItself() {
		return fmt.Sprintf("%q failed, %s; return it, and ignore only the errors that you expect",
			stmt.summary(), ignored)
	}
	return fmt.Sprintf("%q failed with %q, %s; return it, or use WithStatementRollback to carry on with PostgreSQL",
		stmt.summary(), stmt.errorText, ignored)
}

// explainUnprotectedWrite describes a statement that wrote outside the event's transaction.
func (t *crashTest) explainUnprotectedWrite(stmt statement) string {
	if !stmt.inHandler {
		return fmt.Sprintf("%q ran after the commit, and a crash before it loses it; "+
			"use the handler's transaction, and wait for goroutines in the handler", stmt.summary())
	}
	if len(t.baseline.effects) > 0 {
		return fmt.Sprintf("%q %s; if it is a mark before a call, the call happens at most once, "+
			"so a crash can lose it", stmt.summary(), ranOutsideEventTx)
	}
	return fmt.Sprintf("%q %s", stmt.summary(), ranOutsideEventTx)
}
