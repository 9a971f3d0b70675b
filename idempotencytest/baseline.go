package idempotencytest

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/scratch"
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
			problem: "RaceWith can't test a race when the events passed to Run are delivered to every handler",
			cause:   t.baseline.explainSeveralTopics(),
		}
	}

	t.logLeftOutHandlers()
	t.logUnprocessedEvents()

	if !slices.ContainsFunc(t.baseline.statements, proxy.Statement.WritesOutsideEventTx) {
		t.quietPeriod = shortQuietPeriod
	}
	return nil
}

// checkBaselineProcessed checks that the service claimed and then acked the events. If it can't do
// so without failures, the other scenarios would prove nothing.
func (t *crashTest) checkBaselineProcessed() *finding {
	const (
		neverProcessed    = "the event wasn't processed, even with no simulated failures"
		ackedWithoutClaim = "the event was acked without being recorded as processed"
	)

	r := t.baseline
	hasNoClaim := r.tables.ClaimCount() == t.initialTables.ClaimCount()

	switch {
	case r.reply == noSubscriber:
		return &finding{
			problem: neverProcessed,
			cause: "no handler subscribes to the event's topic; " +
				"use Service.Broker as your handler's subscriber, and check Service.Topic",
		}

	case r.reply != acked:
		return &finding{problem: neverProcessed, cause: t.explainFailedBaseline()}

	case hasNoClaim && len(r.tables.ParkedErrors()) > 0:
		return &finding{problem: "the event was parked instead of processed", cause: t.explainFailedBaseline()}

	case len(r.leftOutHandlers) > 0 && !r.hasHandlerReturned():
		return &finding{
			problem: ackedWithoutClaim,
			cause: "the event only reached handlers that the middleware isn't installed on; " +
				"pass your handler's name to Install, or check that Service.Topic is the topic it subscribes to",
		}

	case r.ackedEarly:
		return &finding{
			problem: "the event was acked before its transaction committed, so a crash could lose the event",
			cause:   "a middleware such as InstantAck acks the message early; leave acking to the router",
		}

	case r.hasUnprotectedHandler:
		return &finding{
			problem: ackedWithoutClaim,
			cause:   "the idempotency middleware isn't installed on the handler; call Install before router.Run",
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
		if stmt.InHandler && stmt.EndedEventTx {
			return &finding{
				problem: "the handler committed or rolled back the event's transaction itself",
				cause: fmt.Sprintf("the handler ran %q; instead, return nil to commit or an error to roll back",
					stmt.Summary()),
			}
		}
	}

	// Even a change to ignored data shows that the handler did something.
	var ignoreNothing scratch.IgnoreList
	if len(r.published) == 0 && len(r.effects) == 0 && ignoreNothing.SameTables(t.initialTables, r.tables) {
		return &finding{
			problem: "there's nothing to test, because no rows changed, no messages were published " +
				"and no effects were recorded",
			cause: "the handler probably ignores your test events; pass Run an event that the handler acts on",
		}
	}

	if len(r.sessionLeaks) > 0 {
		return &finding{
			problem: "after the commit, " + r.sessionLeaks[0],
			cause: "session state outlives the transaction and affects the next event on the same connection; " +
				"limit it to the transaction with SET LOCAL, pg_advisory_xact_lock or ON COMMIT DROP",
		}
	}

	return t.checkBaselineMessages()
}

// checkBaselineMessages looks for a message that has escaped the event's transaction.
func (t *crashTest) checkBaselineMessages() *finding {
	r := t.baseline

	// The outbox can't refuse a message without the context that comes from another goroutine. A
	// delayed one doesn't reach the broker until it's due, so only its INSERT gives it away.
	if slices.ContainsFunc(r.statements, proxy.Statement.DelaysOutsideEventTx) {
		return &finding{
			problem: "a delayed message was stored outside the event's transaction",
			cause: "a rollback won't remove the message, so a retry will store a duplicate; " +
				"set the handler's context on the message, or return the message from the handler",
		}
	}

	for _, msg := range r.published {
		if msg.duringEventTx && !r.wasInOutbox(msg) {
			return &finding{
				problem: fmt.Sprintf("a message was published to %q before the transaction committed", msg.topic),
				cause: "consumers can receive the message before the handler's writes are visible, " +
					"or even if those writes roll back; " + fixPublishing,
			}
		}
	}
	return nil
}

func (t *crashTest) logLeftOutHandlers() {
	handlers := slices.Sorted(slices.Values(t.baseline.leftOutHandlers))
	for _, handler := range slices.Compact(handlers) {
		t.logNotTried(fmt.Sprintf("handler %q", handler),
			"the middleware isn't installed on this handler; if it should be, pass the handler's name to Install")
	}
}

// logUnprocessedEvents logs the events that left no claim or failed for good. They don't fail the
// test, because the user may be delivering a duplicate or a bad event on purpose.
func (t *crashTest) logUnprocessedEvents() {
	reason := "the event was skipped as a duplicate, parked or dead-lettered, so check its event ID and payload"
	if errs := t.baseline.allErrors(); len(errs) > 0 {
		reason += fmt.Sprintf("; errors from all events in this test: %q", errs)
	}

	for i := range t.events {
		if t.baseline.claimsAddedBy(i) == 0 {
			t.logNotTried(fmt.Sprintf("event %d", i+1), reason)
		}
	}

	failures := t.baseline.finalFailures
	for _, id := range slices.Sorted(maps.Keys(failures)) {
		t.logNotTried(fmt.Sprintf("successful processing of event %q", id),
			"the event failed, so its OnFinalFailure callback ran instead: "+failures[id])
	}
}

// testRepeatability repeats the baseline to learn which values change even without a failure, such
// as timestamps and generated IDs. Any other difference means that the service depends on state
// outside the database.
func (t *crashTest) testRepeatability() *finding {
	const problem = "the same events gave a different result on a second run with no simulated failures" + diffLegend

	second := t.play(scenario{ids: scratch.AdvancedIDs})
	if f := t.checkInMemoryCounter(second); f != nil {
		return f
	}

	// If the second run skipped a write altogether, the column mustn't be mistaken for a random one
	// and ignored.
	hasFewerStatements := len(second.faultTargets()) < len(t.baseline.faultTargets())
	for _, diff := range t.ignored.DiffTables(t.baseline.tables, second.tables) {
		isUntouched := second.tables[diff.Name].Rows == t.initialTables[diff.Name].Rows
		if isUntouched && hasFewerStatements {
			diffs := []scratch.Difference{diff}
			return &finding{
				problem: problem,
				diffs:   diffs,
				cause: anyOf(
					"state outside the database probably carried over from the first run; "+
						"reset that state in the start function you pass to Run",
					t.explainDiffs(second, diffs),
				),
			}
		}
	}

	t.ignored.LearnColumns(t.baseline.tables, second.tables)
	t.learnPayloadFields(t.baseline, second)

	if diffs := t.ignored.DiffTables(t.baseline.tables, second.tables); len(diffs) > 0 {
		return &finding{problem: problem, diffs: diffs, cause: t.explainDiffs(second, diffs)}
	}
	return nil
}

// checkInMemoryCounter looks for a column that's filled from a counter variable in the service.
// Such a column would otherwise be ignored like any generated ID, although two instances of the
// service would hand out the same numbers. second is a repeat of the baseline with
// [scratch.AdvancedIDs].
func (t *crashTest) checkInMemoryCounter(second *run) *finding {
	step := t.ignored.FindCounterStep(t.baseline.tables, second.tables)
	if step == nil {
		return nil
	}

	// A third run tells a counter from random numbers, which don't grow evenly.
	third := t.play(scenario{})
	next := t.ignored.FindCounterStep(second.tables, third.tables)
	if next == nil || next.To-step.To != step.To-step.From {
		return nil
	}

	return &finding{
		problem: fmt.Sprintf("%s was %d, %d and then %d in three runs, but the database didn't generate those values",
			step.Column, step.From, step.To, next.To),
		cause: "the column is probably filled from an in-memory counter, " +
			"so two instances of the service would hand out the same numbers; use a database sequence",
	}
}
