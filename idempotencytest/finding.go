package idempotencytest

import (
	"fmt"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/scratch"
)

// finding is a bug in the service, or a mistake in the test's setup, in the form that [Run] reports
// it.
type finding struct {
	// problem says what was observed.
	problem string

	// diffs lists the rows or payload fields that show the problem, if there are any.
	diffs []scratch.Difference

	// cause gives the likely reason, followed by the fix. Use [anyOf] if there are several.
	cause string
}

// diffLegend ends the problem of a finding whose diffs show expected and actual values.
const diffLegend = " (- expected, + actual)"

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
	fixInMemoryState = "if the result depends on in-memory state such as a counter, " +
		"store that state in a table as part of the handler's transaction " +
		"(a crash loses in-memory state even if you use AfterCommit); " +
		"if that state triggers an external call, publish a message and make the call from a downstream handler"

	fixPublishing = "publish through the outbox (outbox.Open) with the handler's context set on the message, " +
		"or return the message from the handler"

	ranOutsideEventTx = "ran outside the event's transaction; " +
		"run it on the transaction passed to the handler, or on store.DB() with the message's context"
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
		return anyOf(cause, "Call.Once rolls back the transaction and reruns the handler; "+fixInMemoryState)
	}
	return cause
}

// explainUnprocessed returns the most specific reason available for why an event wasn't processed.
func (r *run) explainUnprocessed() string {
	if len(r.setupErrors) > 0 {
		return r.setupErrors[len(r.setupErrors)-1]
	}

	for _, stmt := range r.statements {
		if stmt.FailedByItself() && stmt.WritesOutsideEventTx() {
			return fmt.Sprintf("the statement %q failed with %q and %s",
				stmt.Summary(), stmt.ErrorText, ranOutsideEventTx)
		}
	}

	if errs := r.allErrors(); len(errs) > 0 {
		return errs[len(errs)-1]
	}
	if r.reply == timedOut && r.pendingCallError != "" {
		return "the handler uses Call.Once, and the event didn't finish within " + replyTimeout.String() +
			"; if Call.Do fails or blocks, make your fake return a response; " +
			"if Call.Do runs SQL, replace those queries with a fake too; " +
			"if the operation key changes on every attempt, derive it from the message; " +
			"see your service's log for details"
	}
	if r.middlewareError != "" {
		return r.middlewareError
	}
	return "unknown, since the handler didn't return an error; check your service's log"
}

func (r *run) explainSeveralTopics() string {
	return fmt.Sprintf("Run didn't know which topic to use, so the event was delivered on every subscribed topic %q; "+
		"set Service.Topic to the event's topic",
		r.deliveryTopics)
}

// explainEffects returns the likely reason why a run's effects differ from the baseline's.
func (t *crashTest) explainEffects(r *run, want, got []string) string {
	if len(got) > len(want) {
		const repeatedCall = "if the handler calls an external service directly, a retry repeats the call, " +
			`and an "already sent" flag in the database won't help because it rolls back too; ` +
			"make the call with Call.Once, " +
			"or send an idempotency key that's the same on every delivery; " +
			"to keep relying on a flag, leave the handler out of Install, " +
			"or write the flag through your own pool instead of store.DB() (not possible on SQLite)"
		return anyOf(repeatedCall, fixInMemoryState)
	}

	cause := t.explainOutput(r, want, got, "make the call with Call.Once")
	if len(got) == len(want) {
		return anyOf(
			"if the text you pass to Service.Effect includes a timestamp, random value or generated ID, remove that part",
			cause,
		)
	}
	return cause
}

// explainOutput returns the likely reason why a run's published topics or effects differ from the
// baseline's. fix is the advice for output that's sent after the commit.
func (t *crashTest) explainOutput(r *run, want, got []string, fix string) string {
	// A crash at the commit loses both in-memory state and the work that follows the commit. The
	// two look the same from outside, so name both.
	if len(got) < len(want) && r.scenario.fault.IsCrashAtEventCommit() {
		sentAfterCommit := "the simulated crash came right after the commit; " +
			"if the service sends the missing output after the commit (from AfterCommit, for example), " + fix
		return anyOf(sentAfterCommit, fixInMemoryState)
	}
	return t.explainDiffs(r, nil)
}

// explainDiffs returns the likely reason why a run's outcome differs from the baseline's. diffs
// lists the affected tables, and is nil if the difference lies elsewhere.
func (t *crashTest) explainDiffs(r *run, diffs []scratch.Difference) string {
	if r.scenario.shutdownAt > 0 {
		return anyOf(
			"a simulated shutdown canceled the handler's context; "+
				"when that happens, return the context's error and change nothing outside the event's transaction",
			fixInMemoryState,
		)
	}
	if r.swallowed.Statement != nil {
		// The handler may expect the error and already use a savepoint, so offer a second cause.
		return anyOf(explainSwallowedError(r.swallowed.Statement), fixInMemoryState)
	}

	for _, stmt := range slices.Concat(t.baseline.statements, r.statements) {
		if stmt.WritesOutsideEventTx() && scratch.MentionsAnyTable(stmt.Text, diffs) {
			return t.explainUnprotectedWrite(stmt)
		}
	}

	return anyOf(
		"the handler may rely on state that a crash loses or a rollback doesn't undo; "+
			fixInMemoryState,
		`if a throttle or an "already seen" flag is only an optimization, `+
			"set it in idempotency.AfterCommit or store it in a table",
		"if the handler's logic depends on changes it made in another service, track those changes in a table",
	)
}

func explainSwallowedError(stmt *proxy.Statement) string {
	if !stmt.FailedByItself() {
		return fmt.Sprintf("the handler ignored a simulated error from the statement %q; "+
			"return every error except the specific ones you expect", stmt.Summary())
	}
	return fmt.Sprintf("the statement %q failed with %q, and the handler ignored the error; "+
		"return the error, or use WithStatementRollback if the handler needs to continue after it on PostgreSQL",
		stmt.Summary(), stmt.ErrorText)
}

// explainUnprotectedWrite describes a statement that wrote outside the event's transaction.
func (t *crashTest) explainUnprotectedWrite(stmt proxy.Statement) string {
	if !stmt.InHandler {
		return fmt.Sprintf("the statement %q ran outside the handler, probably after the commit, "+
			"so a crash can lose the write; "+
			"run it in the handler's transaction, and make the handler wait for its goroutines", stmt.Summary())
	}
	if len(t.baseline.effects) > 0 {
		return fmt.Sprintf("the statement %q %s; "+
			`if the statement sets an "already sent" flag before an external call, `+
			"a crash between the two means the call is never made", stmt.Summary(), ranOutsideEventTx)
	}
	return fmt.Sprintf("the statement %q %s", stmt.Summary(), ranOutsideEventTx)
}
