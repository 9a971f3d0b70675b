package incidents

import (
	"regexp"
	"strconv"
	"strings"

	"github.com/stretchr/testify/require"
)

const (
	// countLabels changes the handler's counter by the rows of the chosen events. Unlike a deletion, it does harm if it is repeated.
	countLabels = `update order_state set labels = labels %s (
		select count(*) from undone.label join chosen using (event_id, claimed_at) where split_part(event_id, '/', 1) = order_id);`
)

// These texts tell the runbooks' blocks apart.
const (
	pauseHandler    = `idempotency pause "$HANDLER"`
	resumeHandler   = `idempotency resume "$HANDLER"`
	retryHandler    = `idempotency retry-all "$HANDLER"`
	pausePrinter    = `idempotency pause "$DOWNSTREAM"`
	resumePrinter   = `idempotency resume "$DOWNSTREAM"`
	retryPrinter    = `idempotency retry-all "$DOWNSTREAM"`
	skipEvent       = `idempotency skip "$HANDLER" "$EVENT_ID"`
	forgetSince     = `idempotency forget "$HANDLER" --since "$SINCE"`
	forgetDryRun    = `idempotency forget "$HANDLER" --since "$SINCE" </dev/null`
	countReturned   = "select count(*) from idempotency_produced_message where"
	countNotParked  = "select count(*) from undone.missing"
	showTemporary   = "select topic from idempotency_claim where subscriber_id = '$DOWNSTREAM'"
	deleteTemporary = "delete from idempotency_claim where subscriber_id = '$DOWNSTREAM'"
	restoreBackup   = "pg_restore --clean"
)

// runbookVariables are the values that the runbooks use as examples.
var runbookVariables = []string{
	"HANDLER=" + labels, "TABLES=label", "UNDO_SQL=none", "PUT_BACK_SQL=none", "CALL_NAME=" + capture.Name,
	"DOWNSTREAM=" + printLabels, "DOWNSTREAM_TABLES=parcel", "DOWNSTREAM_UNDO_SQL=none", "ROLES=label-created",
}

// recovery is a person who runs the blocks of the guide to a bad deployment under traffic, including those for the downstream handler.
type recovery struct {
	*fleet
	since, rewindTo string
	isAfterRestore  bool
	// undone is the number that undo.sql has printed last.
	undone string
}

// replay follows the runbook from the pause until the handler is resumed.
func (r *recovery) replay() {
	r.pause()
	r.undo()
	r.forget()
	r.rewind()
	r.resume()
}

// retryAll runs the retry-all command in a block. It may find nothing, because parking itself releases an event that has been given a claim.
func (r *recovery) retryAll(text string) {
	out, err := r.try(r.block(text), "yes")
	if err != nil {
		require.Contains(r.t, out, "there's nothing to retry")
	}
}

// pause pauses the handler, and returns the output of the dry run.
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
	r.succeed(r.block(pauseHandler))
	out, err := r.shell(r.block(forgetDryRun), "yes", "SINCE="+r.since)
	require.Error(r.t, err)
	return out
}

// undo undoes the work of both handlers, without holding back the downstream payments.
func (r *recovery) undo() {
	r.undoDownstream()
	r.admitMessages()
	r.undoUpstream()
}

// createSchema prepares the undo, once the dry run has passed.
func (r *recovery) createSchema() {
	require.Equal(r.t, "0\n", r.runBlock(countReturned))
	require.Equal(r.t, "Ready to undo.\n", r.runBlock("prepare.sql", "SINCE="+r.since))
}

// undoDownstream returns when the downstream handler has skipped the wrong messages.
func (r *recovery) undoDownstream() {
	r.createSchema()
	r.awaitCount("idempotency_outbox", 0)
	r.pauseDownstream()
	block := r.block("undo-downstream.sql")
	if r.isAfterRestore {
		block = strings.Replace(block, "list-outgoing.sql", "list-outgoing.sql -v after_restore=on", 1)
	}
	r.succeed(block)
	r.step(resumePrinter)
	r.retryAll(retryPrinter)
	r.awaitPrinter()
}

func (r *recovery) pauseDownstream() { r.step(pausePrinter) }

// admitMessages deletes the temporary claims of the downstream handler.
func (r *recovery) admitMessages() { r.runBlock(deleteTemporary) }

func (r *recovery) undoUpstream() {
	out := r.succeed(r.block("undo.sql"))
	r.undone = find(r.t, `undone\s+-+\s+(\d+)`, out)
}

// releasePayments resumes the downstream handler after a complete replay.
func (r *recovery) releasePayments() {
	require.Equal(r.t, "0\n", r.runBlock("count-missing.sql"))

	out, err := r.try(r.block("-f check.sql"), "")
	require.Error(r.t, err)
	require.Contains(r.t, out, "events are missing")
	require.Regexp(r.t, `label .*\| +0\n`, out)
	require.Regexp(r.t, `refund .*\| +0\n`, out)

	r.step(resumePrinter)
}

// forget deletes the claims, and requires that the question counts the undone events.
func (r *recovery) forget() {
	require.Equal(r.t, r.undone, r.asked())
	r.forgetBlindly()
}

func (r *recovery) forgetBlindly() { r.succeed(r.forgetBlock()) }

func (r *recovery) forgetBlock() string { return r.block(forgetSince) }

// asked returns the number of events in the question of forget --since.
func (r *recovery) asked() string {
	return find(r.t, `Have you undone\D*(\d+) events?`, r.refusal())
}

// refusal returns the output of forget --since if the person does not answer yes.
func (r *recovery) refusal() string {
	out, err := r.try(r.forgetBlock(), "no")
	require.Error(r.t, err)
	return out
}

func (r *recovery) rewind() {
	r.fleet.rewind(r.name+"-orders", r.name+"-orders", r.rewindTo)
}

func (r *recovery) resume() { r.step(resumeHandler) }

// check runs the final check.
func (r *recovery) check() (string, error) {
	return r.shell(r.block("-f check.sql"), "", "SINCE="+r.since)
}

// requireComplete runs the final check, and drops the copies.
func (r *recovery) requireComplete() {
	r.awaitIdle()
	out, err := r.check()
	require.NoError(r.t, err, out)
	r.runBlock("finish.sql", "SINCE="+r.since)
}

// acceptDifferences requires that the check stops for exactly these tables, and accepts their row counts.
func (r *recovery) acceptDifferences(tables ...string) {
	r.awaitIdle()
	out, err := r.check()
	require.Error(r.t, err)
	require.Contains(r.t, out, "row counts differ in "+strings.Join(tables, ", ")+";")

	for _, table := range tables {
		r.succeed(strings.ReplaceAll(r.usage("accept-differences.sql"), "label", table))
	}
}

// requireMissing requires that the check fails, and prints the number of rows that the two handlers lack.
func (r *recovery) requireMissing() {
	r.awaitIdle()
	out := r.requireComplaint("events are missing")
	require.Equal(r.t, strconv.Itoa(r.lackingRows()), find(r.t, `missing_events\s+-+\s+(\d+)`, out))
}

// requireComplaint requires that the check fails with the text, and returns its output.
func (r *recovery) requireComplaint(text string) string {
	out, err := r.check()
	require.Error(r.t, err)
	require.Regexp(r.t, text+".*; replay again", out)
	return out
}

// putBack restores the missing events of the first handler, and returns the printed rows.
func (r *recovery) putBack() string {
	return r.succeed(r.usage("put-back.sql"))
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
		r.retryAll(retryHandler)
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
