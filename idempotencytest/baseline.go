package idempotencytest

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// testBaseline delivers the events without any failure, and keeps the run as the baseline. If the
// service writes only inside the event's transaction, there are no late writes to wait for, so it
// also shortens t.quietPeriod for the later scenarios.
func (t *crashTest) testBaseline(raceEvents []*message.Message) *finding {
	t.baselineStartedAt = time.Now()
	t.baseline = t.play(scenario{})

	if f := t.checkBaselineProcessed(); f != nil {
		return f
	}
	if f := t.checkBaselineWork(); f != nil {
		return f
	}
	if len(raceEvents) > 0 && len(t.baseline.deliveryTopics) > 1 {
		return &finding{
			problem: "RaceWith proves nothing if every handler gets the first event",
			cause:   t.baseline.explainSeveralTopics(),
		}
	}

	t.logLeftOutHandlers()
	t.logUnprocessedEvents()

	if !slices.ContainsFunc(t.baseline.statements, statement.writesOutsideEventTx) {
		t.quietPeriod = shortQuietPeriod
	}
	return nil
}

// checkBaselineProcessed checks that the service claimed and then acked the events. If it can't do
// so without failures, the other scenarios would prove nothing.
func (t *crashTest) checkBaselineProcessed() *finding {
	const (
		neverProcessed    = "the event is never processed"
		ackedWithoutClaim = "the event was acked without a claim"
	)

	r := t.baseline
	hasNoClaim := r.tables.claimCount() == t.initialTables.claimCount()

	switch {
	case r.reply == noSubscriber:
		return &finding{
			problem: neverProcessed,
			cause:   "no handler subscribes to its topic; use Service.Broker, and check Service.Topic",
		}

	case r.reply != acked:
		return &finding{problem: neverProcessed, cause: t.explainFailedBaseline()}

	case hasNoClaim && len(r.tables.parkedErrors()) > 0:
		return &finding{problem: "the event was parked instead of processed", cause: t.explainFailedBaseline()}

	case len(r.leftOutHandlers) > 0 && !r.hasHandlerReturned():
		return &finding{
			problem: ackedWithoutClaim,
			cause:   "Install leaves out each handler that got it; add one, or check Service.Topic",
		}

	case r.ackedEarly:
		return &finding{
			problem: "the event was acked before the commit, so a crash loses it",
			cause:   "a middleware acks it, such as InstantAck; let only the router ack",
		}

	case r.hasUnprotectedHandler:
		return &finding{
			problem: ackedWithoutClaim,
			cause:   "the middleware is not on this handler; call its Install before router.Run",
		}

	case hasNoClaim:
		return &finding{problem: ackedWithoutClaim, cause: t.explainFailedBaseline()}
	}
	return nil
}

// checkBaselineWork checks that the handlers did something, and looks for the mistakes that show
// even without a failure.
func (t *crashTest) checkBaselineWork() *finding {
	r := t.baseline

	for _, stmt := range r.statements {
		if stmt.inHandler && stmt.endedEventTx {
			return &finding{
				problem: "the handler ended the event's transaction",
				cause:   fmt.Sprintf("%q; return nil to commit or an error to roll back", stmt.summary()),
			}
		}
	}

	// Even a change to ignored data shows that the handler did something.
	var ignoreNothing ignoreList
	if len(r.published) == 0 && len(r.effects) == 0 && ignoreNothing.sameTables(t.initialTables, r.tables) {
		return &finding{
			problem: "the event changed nothing, so this test proves nothing",
			cause:   "the handler does not know this event; deliver one that it processes",
		}
	}

	if len(r.sessionLeaks) > 0 {
		return &finding{
			problem: "after the commit, " + r.sessionLeaks[0],
			cause:   "it belongs to the connection, and the next event there meets it; let it end with the transaction",
		}
	}

	return t.checkBaselineMessages()
}

// checkBaselineMessages looks for a message that has escaped the event's transaction.
func (t *crashTest) checkBaselineMessages() *finding {
	r := t.baseline

	// A delayed message doesn't reach the broker until it's due, so only its INSERT gives it away.
	if slices.ContainsFunc(r.statements, statement.delaysOutsideEventTx) {
		return &finding{
			problem: "a delayed message was stored outside the event's transaction",
			cause: "a rollback does not undo it, and a retry stores it again; " +
				"give the message the handler's context, or return the message from the handler",
		}
	}

	for _, msg := range r.published {
		if msg.duringEventTx && !r.wasInOutbox(msg) {
			return &finding{
				problem: fmt.Sprintf("a message was published to %q before the commit", msg.topic),
				cause:   "it can overtake the handler's writes, and a rollback does not undo it; " + fixPublishing,
			}
		}
	}
	return nil
}

func (t *crashTest) logLeftOutHandlers() {
	handlers := slices.Sorted(slices.Values(t.baseline.leftOutHandlers))
	for _, handler := range slices.Compact(handlers) {
		t.logNotTried(fmt.Sprintf("handler %q", handler), "Install leaves it out")
	}
}

// logUnprocessedEvents logs the events that left no claim or failed for good. They don't fail the
// test, because the user may be delivering a duplicate or a bad event on purpose.
func (t *crashTest) logUnprocessedEvents() {
	reason := "it was skipped as a duplicate, parked or dead-lettered"
	if errs := t.baseline.allErrors(); len(errs) > 0 {
		reason += fmt.Sprintf("; the errors of all events were %q", errs)
	}

	for i := range t.events {
		if t.baseline.claimsAddedBy(i) == 0 {
			t.logNotTried(fmt.Sprintf("event %d", i+1), reason)
		}
	}

	failures := t.baseline.finalFailures
	for _, id := range slices.Sorted(maps.Keys(failures)) {
		t.logNotTried(fmt.Sprintf("a success of event %q", id), "its OnFinalFailure callback ran instead: "+failures[id])
	}
}

// testRepeatability repeats the baseline to learn which values change even without a failure, such
// as timestamps and generated IDs. Any other difference means that the service depends on state
// outside the database.
func (t *crashTest) testRepeatability() *finding {
	const problem = "the same event left something else after a new start"

	second := t.play(scenario{ids: advancedIDs})
	if f := t.checkInMemoryCounter(second); f != nil {
		return f
	}

	// If the second run skipped a write altogether, the column mustn't be mistaken for a random one
	// and ignored.
	hasFewerStatements := len(second.faultTargets()) < len(t.baseline.faultTargets())
	for _, diff := range t.ignored.diffTables(t.baseline.tables, second.tables) {
		isUntouched := second.tables[diff.name].rows == t.initialTables[diff.name].rows
		if isUntouched && hasFewerStatements {
			diffs := []difference{diff}
			return &finding{
				problem: problem,
				diffs:   diffs,
				cause:   "reset all state outside the database in start; " + t.explainDiffs(second, diffs),
			}
		}
	}

	t.ignored.learnColumns(t.baseline.tables, second.tables)
	t.ignored.learnPayloadFields(t.baseline, second)

	if diffs := t.ignored.diffTables(t.baseline.tables, second.tables); len(diffs) > 0 {
		return &finding{problem: problem, diffs: diffs, cause: t.explainDiffs(second, diffs)}
	}
	return nil
}
