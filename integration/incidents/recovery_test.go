package incidents

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/stretchr/testify/require"
)

const (
	recoverGuide   = "recover.md"
	reprocessGuide = "reprocess.md"
	scriptsGuide   = "../recovery/README.md"
	replayGuide    = "replay.md"

	// countLabels changes the handler's counter by the rows of the chosen events. Unlike a deletion, it does harm if it is repeated.
	countLabels = `update order_state set labels = labels %s (
		select count(*) from undone.label join chosen using (event_id, claimed_at) where split_part(event_id, '/', 1) = order_id);`
)

// runbookVariables are the values that the runbooks use as examples.
var runbookVariables = []string{
	"HANDLER=" + labels, "TABLES=label", "UNDO_SQL=none", "PUT_BACK_SQL=none", "CALL_NAME=" + capture.Name,
	"DOWNSTREAM=" + printLabels, "DOWNSTREAM_TABLES=parcel", "DOWNSTREAM_UNDO_SQL=none", "ROLES=label-created",
}

// recoverStep names one step of the recovery runbook, so that a drill fails if a command moves to another step.
func recoverStep(n int) string {
	// The first two steps fix rows in place, and the replay continues their numbering.
	if n <= 2 {
		return fmt.Sprint(recoverGuide, "#", n)
	}
	return fmt.Sprint(reprocessGuide, "#", n)
}

// recovery is a person who runs the blocks of the guide to a bad deployment under traffic, including those for the downstream handler.
type recovery struct {
	*fleet
	since, rewindTo string
	isAfterRestore  bool
	// undone is the number that step 8 has printed last.
	undone string
}

// replay follows steps 5 to 10.
func (r *recovery) replay() {
	r.pause()
	r.undo()
	r.forget()
	r.rewind()
	r.resume()
}

// retryAll runs the retry-all command of a step. It may find nothing, because parking itself releases an event that has been given a claim.
func (r *recovery) retryAll(step int) {
	out, err := r.try(r.block(recoverStep(step), "retry-all"), "yes")
	if err != nil {
		require.Contains(r.t, out, "there's nothing to retry")
	}
}

// pause follows step 5 as far as the dry run, and returns its output.
func (r *recovery) pause() string {
	for {
		r.awaitCount(parkedOf(labels), 0)
		out := r.pauseOnce()
		if strings.Contains(out, "Have you undone what it wrote?") {
			return out
		}
		// A rebalance can park a paid event for a moment.
		require.Contains(r.t, out, "has parked events")
		r.resume()
	}
}

// pauseOnce returns the output of the dry run, which must fail even if the person types yes.
func (r *recovery) pauseOnce() string {
	r.succeed(r.block(recoverStep(5), "pause"))
	out, err := r.shell(r.block(recoverStep(5), "forget"), "yes", "SINCE="+r.since)
	require.Error(r.t, err)
	return out
}

// undo follows the runbook from the end of step 5 to step 8, without holding back the downstream payments.
func (r *recovery) undo() {
	r.undoDownstream()
	r.admitMessages()
	r.undoUpstream()
}

// createSchema follows step 5 from the dry run onward.
func (r *recovery) createSchema() {
	require.Equal(r.t, "0\n", r.runBlock(recoverStep(5), "idempotency_produced_message"))
	require.Equal(r.t, "Ready to undo.\n", r.runBlock(recoverStep(5), "prepare.sql", "SINCE="+r.since))
}

// undoDownstream returns when the downstream handler has skipped the wrong messages.
func (r *recovery) undoDownstream() {
	r.createSchema()
	r.awaitCount("idempotency_outbox", 0)
	r.pauseDownstream()
	block := r.block(recoverStep(7), "undo-downstream.sql")
	if r.isAfterRestore {
		block = strings.Replace(block, "list-outgoing.sql", "list-outgoing.sql -v after_restore=on", 1)
	}
	r.succeed(block)
	r.step(recoverStep(7), "resume")
	r.retryAll(7)
	r.awaitPrinter()
}

func (r *recovery) pauseDownstream() { r.step(recoverStep(7), "pause") }

// admitMessages deletes the temporary claims of the downstream handler.
func (r *recovery) admitMessages() { r.runBlock(recoverStep(7), `-c "delete`) }

func (r *recovery) undoUpstream() {
	out := r.succeed(r.block(recoverStep(8), "undo.sql"))
	r.undone = find(r.t, `undone\s+-+\s+(\d+)`, out)
}

// releasePayments follows step 12 after a complete replay.
func (r *recovery) releasePayments() {
	require.Equal(r.t, "0\n", r.runBlock(recoverStep(12), "count-missing.sql"))

	out, err := r.try(r.block(recoverStep(12), "check.sql"), "")
	require.Error(r.t, err)
	require.Contains(r.t, out, "events are missing")
	require.Regexp(r.t, `label .*\| +0\n`, out)
	require.Regexp(r.t, `refund .*\| +0\n`, out)

	r.step(recoverStep(12), "resume")
}

// forget follows step 9, and requires that its question counts the undone events.
func (r *recovery) forget() {
	require.Equal(r.t, r.undone, r.asked())
	r.forgetBlindly()
}

func (r *recovery) forgetBlindly() { r.succeed(r.forgetBlock()) }

func (r *recovery) forgetBlock() string { return r.block(recoverStep(9), "forget") }

// asked returns the number of events in the question of step 9.
func (r *recovery) asked() string {
	return find(r.t, `Have you undone\D*(\d+) events?`, r.refusal())
}

// refusal returns the output of step 9 if the person does not answer yes.
func (r *recovery) refusal() string {
	out, err := r.try(r.forgetBlock(), "no")
	require.Error(r.t, err)
	return out
}

func (r *recovery) rewind() {
	r.fleet.rewind(recoverStep(10), r.name+"-orders", r.name+"-orders", r.rewindTo)
}

func (r *recovery) resume() { r.step(recoverStep(10), "resume") }

// check runs the count of step 13.
func (r *recovery) check() (string, error) {
	return r.shell(r.block(recoverStep(13), "check.sql"), "", "SINCE="+r.since)
}

// requireComplete follows steps 13 and 14.
func (r *recovery) requireComplete() {
	r.awaitIdle()
	out, err := r.check()
	require.NoError(r.t, err, out)
	r.runBlock(recoverStep(14), "finish.sql", "SINCE="+r.since)
}

// acceptDifferences checks that step 13 stops for exactly these tables, and accepts their row counts.
func (r *recovery) acceptDifferences(tables ...string) {
	r.awaitIdle()
	out, err := r.check()
	require.Error(r.t, err)
	require.Contains(r.t, out, "row counts differ in "+strings.Join(tables, ", ")+";")

	for _, table := range tables {
		r.succeed(strings.ReplaceAll(r.block(scriptsGuide, "accept-differences.sql"), "label", table))
	}
}

// requireMissing checks that step 13 fails, and prints the number of rows that the two handlers lack.
func (r *recovery) requireMissing() {
	r.awaitIdle()
	out := r.requireComplaint("events are missing")
	require.Equal(r.t, strconv.Itoa(r.lackingRows()), find(r.t, `missing_events\s+-+\s+(\d+)`, out))
}

// requireComplaint checks that step 13 fails with the text, and returns its output.
func (r *recovery) requireComplaint(text string) string {
	out, err := r.check()
	require.Error(r.t, err)
	require.Regexp(r.t, text+".*; go back to step 5", out)
	return out
}

// putBack restores the missing events of the first handler, and returns the printed rows.
func (r *recovery) putBack() string {
	return r.succeed(r.block(scriptsGuide, "put-back.sql"))
}

// lackingRows compares the rows with the events that were sent. A refund has one row, and each other event has a label and a parcel.
func (f *fleet) lackingRows() int {
	rows := len(f.sent)
	for _, e := range f.sent {
		if !e.IsRefund {
			rows++
		}
	}
	return rows - f.count("refund") - f.count("label") - f.count("parcel")
}

// obey does the first thing that the error of forget --since advises.
func (r *recovery) obey(out string) {
	advice := find(r.t, `nothing was changed[^;.]*[;.] (.*)`, out)
	switch regexp.MustCompile(`--yes|discard|idempotency pause|restore them|first undo`).FindString(advice) {
	case "--yes":
		r.run("forget", labels, "--since", r.since, "--yes")
	case "idempotency pause":
		r.run("pause", find(r.t, `"idempotency pause (.*?)"`, advice))
	case "restore them":
		if r.undone != "" {
			r.putBack()
		}
		r.resume()
		r.retryAll(4)
		r.awaitIdle()
	case "first undo":
		r.undo()
		r.forgetBlindly()
	default:
		require.Fail(r.t, "the advice is unknown, or loses events", advice)
	}
}

func (r *recovery) try(block, answer string) (string, error) {
	r.goOn(3)
	return r.shell(block, answer, "SINCE="+r.since)
}

func (r *recovery) succeed(block string) string {
	out, err := r.try(block, "yes")
	require.NoError(r.t, err, out)
	return out
}
