package idempotencytest

import (
	"fmt"
	"slices"
	"time"
)

// confirmationRuns is how many more times a difference between payloads must show up before it's
// believed. A single repeat isn't enough, because a timestamp in seconds or the order of a protobuf
// map is often the same twice in a row.
const confirmationRuns = 5

// checkRun checks that a run with a failure had the same outcome as the baseline.
func (t *crashTest) checkRun(r *run) *finding {
	f := t.compareWithBaseline(r)

	// The first two runs may have fallen within the same second, which makes a timestamp in whole
	// seconds look constant. Ruling that out takes a wait, so it's put off until some rows differ.
	if f != nil && len(f.diffs) > 0 && !t.hasLearnedTimestamps {
		t.learnTimestamps()
		f = t.compareWithBaseline(r)
	}
	if f != nil {
		return f
	}

	return t.comparePayloads(r)
}

// learnTimestamps repeats the baseline in a later second, and ignores the columns that change.
func (t *crashTest) learnTimestamps() {
	t.hasLearnedTimestamps = true

	waitForNextSecond(t.baselineStartedAt)
	later := t.play(scenario{})
	t.ignored.LearnColumns(t.baseline.tables, later.tables)
}

// compareWithBaseline compares everything but the payloads of published messages.
func (t *crashTest) compareWithBaseline(r *run) *finding {
	if f := t.checkProcessed(r); f != nil {
		return f
	}
	if f := t.compareTables(r); f != nil {
		return f
	}
	if r.swallowed.AbortedTx {
		return &finding{
			problem: "the handler returned nil even though a SQL error had aborted its transaction",
			cause:   explainSwallowedError(r.swallowed.Statement),
		}
	}
	if f := t.compareTopics(r); f != nil {
		return f
	}
	return t.compareEffects(r)
}

// checkProcessed checks that the run acked every event and committed as many claims as the
// baseline.
func (t *crashTest) checkProcessed(r *run) *finding {
	const neverProcessed = "after a simulated failure, the event was never processed"

	if r.reply != acked && len(r.setupErrors) > 0 {
		return &finding{problem: neverProcessed, cause: r.explainUnprocessed()}
	}
	if r.reply != acked {
		return &finding{
			problem: neverProcessed,
			cause: anyOf(
				r.explainUnprocessed()+
					"; if a failed attempt leaves changes behind, make those changes inside the event's transaction",
				fixInMemoryState,
			),
		}
	}
	if r.tables.ClaimCount() >= t.baseline.tables.ClaimCount() {
		return nil
	}

	cause := anyOf(r.explainUnprocessed(), fixInMemoryState)
	if len(r.tables.ParkedErrors()) > len(t.baseline.tables.ParkedErrors()) {
		return &finding{problem: "after a simulated failure, the event was parked instead of processed", cause: cause}
	}
	return &finding{
		problem: "after a simulated failure, the event was lost: it was acked without being processed",
		cause:   cause,
	}
}

func (t *crashTest) compareTables(r *run) *finding {
	if r.rollback != nil {
		if diffs := t.ignored.DiffTables(r.rollback.beforeEvent, r.rollback.afterCrash); len(diffs) > 0 {
			return &finding{
				problem: "a simulated crash rolled back the event's transaction, but these changes weren't undone" +
					diffLegend,
				diffs: diffs,
				cause: t.explainDiffs(r, diffs),
			}
		}
	}

	if diffs := t.ignored.DiffTables(t.baseline.tables, r.tables); len(diffs) > 0 {
		return &finding{
			problem: "after a simulated failure, the tables don't match a run with no failures" + diffLegend,
			diffs:   diffs,
			cause:   t.explainDiffs(r, diffs),
		}
	}
	return nil
}

func (t *crashTest) compareTopics(r *run) *finding {
	want := topicsOf(t.baseline.published)
	got := topicsOf(r.published)
	if slices.Equal(want, got) {
		return nil
	}

	return &finding{
		problem: fmt.Sprintf("after a simulated failure, messages were published to topics %q instead of %q", got, want),
		cause:   t.explainOutput(r, want, got, fixPublishing),
	}
}

func (t *crashTest) compareEffects(r *run) *finding {
	want := t.baseline.effects
	got := r.effects
	if slices.Equal(want, got) {
		return nil
	}

	return &finding{
		problem: fmt.Sprintf("after a simulated failure, the recorded effects were %q instead of %q", got, want),
		cause:   t.explainEffects(r, want, got),
	}
}

// comparePayloads compares the run's published messages with the baseline's. Before it reports a
// difference, it repeats both runs to rule out fields that change by themselves.
func (t *crashTest) comparePayloads(r *run) *finding {
	diffs := t.diffPayloads(t.baseline, r)
	for i := 0; i < confirmationRuns && len(diffs) > 0; i++ {
		t.learnPayloadFields(t.baseline, t.play(scenario{}))
		t.learnPayloadFields(r, t.play(r.scenario))
		diffs = t.diffPayloads(t.baseline, r)
	}
	if len(diffs) == 0 {
		return nil
	}

	return &finding{
		problem: "after a simulated failure, the published messages don't match a run with no failures" + diffLegend,
		diffs:   diffs,
		cause:   t.explainDiffs(r, nil),
	}
}

// waitForNextSecond sleeps until a timestamp in whole seconds is sure to differ from one taken at
// since.
func waitForNextSecond(since time.Time) {
	const justOverASecond = 1100 * time.Millisecond
	time.Sleep(time.Until(since.Add(justOverASecond))) //nolint:forbidigo // The clock itself must advance.
}
