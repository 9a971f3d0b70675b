package incidents

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/stretchr/testify/require"
)

const (
	recoverGuide, replayGuide = "recover.md", "replay.md"
	troubleshooting           = "../troubleshooting.md"

	// markedPart matches the statements that a reader repeats for each table.
	markedPart = `(?s)-- Repeat this for each table.\n(.*)\ncommit;`

	// countLabels changes the handler's counter by the rows of the chosen events. Unlike a deletion, it does harm if it is repeated.
	countLabels = `update order_state set labels = labels %s (
		select count(*) from undone.label join chosen using (event_id, claimed_at) where split_part(event_id, '/', 1) = order_id);`
)

// recovery is a person who runs the blocks of the guide to a bad deployment under traffic, including those for the second handler.
type recovery struct {
	*fleet
	since, rewindTo string
	isAfterRestore  bool
	// undone is the number that step 3 has printed last.
	undone string
}

// replay follows steps 2 to 5.
func (r *recovery) replay() {
	r.pause()
	r.undo()
	r.forget()
	r.rewind()
	r.resume()
}

// retryAll runs the command of step 1. It may find nothing, because parking itself releases an event that has been given a claim.
func (r *recovery) retryAll(subscriberID string) {
	out, err := r.try(strings.Replace(r.block(recoverGuide, "retry-all"), labels, subscriberID, 1), "yes")
	if err != nil {
		require.Contains(r.t, out, "no retry is needed")
	}
}

// pause follows step 2, and returns the output of the rehearsal.
func (r *recovery) pause() string {
	for {
		r.awaitCount(parkedOf(labels), 0)
		out, err := r.try(r.block(recoverGuide, "pause "+labels), "yes")
		require.Error(r.t, err)
		if strings.Contains(out, "Have you undone what it wrote?") {
			return out
		}
		// A rebalance can park a paid event for a moment.
		require.Contains(r.t, out, "has parked events")
		r.resume()
	}
}

// undo follows the end of step 2, and step 3.
func (r *recovery) undo() {
	r.undoSecond()
	r.admitMessages()
	r.undoFirst()
}

func (r *recovery) createSchema() { r.runBlock(recoverGuide, "create schema", "SINCE="+r.since) }

// undoSecond returns when the second handler has skipped the wrong messages.
func (r *recovery) undoSecond() {
	r.createSchema()
	r.awaitCount("idempotency_outbox", 0)
	r.step(replayGuide, "pause "+printLabels)
	block := r.block(replayGuide, "delete from parcel")
	if r.isAfterRestore {
		block = strings.Replace(block, "-- After a restore, add: ", "", 1)
	}
	r.succeed(block)
	r.retryAll(printLabels)
	r.step(replayGuide, "resume "+printLabels)
	r.awaitPrinter()
}

// admitMessages deletes the temporary claims of the second handler.
func (r *recovery) admitMessages() { r.runBlock(replayGuide, `-c "delete`) }

func (r *recovery) undoFirst() {
	out := r.succeed(r.adapt(r.block(recoverGuide, "delete from label"), "", fmt.Sprintf(countLabels, "-")))
	r.undone = find(r.t, `undone\s+-+\s+(\d+)`, out)
}

// adapt returns a block of the guide that also covers the table of refunds, with extra statements before and after the tables.
func (r *recovery) adapt(block, before, after string) string {
	forLabel := find(r.t, markedPart, block)
	all := []string{before, forLabel, strings.ReplaceAll(forLabel, "label", "refund"), after}
	return strings.Replace(block, forLabel, strings.Join(all, "\n"), 1)
}

// forget follows step 4, and requires that its question counts the undone events.
func (r *recovery) forget() {
	require.Equal(r.t, r.undone, r.asked())
	r.forgetBlindly()
}

func (r *recovery) forgetBlindly() { r.succeed(r.forgetBlock()) }

func (r *recovery) forgetBlock() string { return r.block(recoverGuide, `--since "\$SINCE"\n`) }

// asked returns the number of events in the question of step 4.
func (r *recovery) asked() string {
	return find(r.t, `Have you undone\D*(\d+) events?`, r.refusal())
}

// refusal returns the output of step 4 if the person does not answer yes.
func (r *recovery) refusal() string {
	out, err := r.try(r.forgetBlock(), "no")
	require.Error(r.t, err)
	return out
}

func (r *recovery) rewind() {
	r.fleet.rewind(recoverGuide, r.name+"-orders", r.name+"-orders", r.rewindTo)
}

func (r *recovery) resume() { r.step(recoverGuide, "resume "+labels) }

// check runs the count of step 6.
func (r *recovery) check() (string, error) {
	return r.shell(r.block(recoverGuide, "assert"), "", "SINCE="+r.since)
}

// requireComplete follows step 6 to its end.
func (r *recovery) requireComplete() {
	r.awaitIdle()
	out, err := r.check()
	require.NoError(r.t, err, out)
	r.runBlock(recoverGuide, "drop schema", "SINCE="+r.since)
}

// acceptDifferences checks that step 6 stops for exactly these tables, and accepts their row counts.
func (r *recovery) acceptDifferences(tables ...string) {
	r.awaitIdle()
	out, err := r.check()
	require.Error(r.t, err)
	require.Contains(r.t, out, "row counts differ in "+strings.Join(tables, ", ")+";")

	for _, table := range tables {
		r.succeed(strings.ReplaceAll(r.block(troubleshooting, "set accepted"), "label", table))
	}
}

// requireMissing checks that step 6 fails, and prints the number of rows that the two handlers lack.
func (r *recovery) requireMissing() {
	r.awaitIdle()
	out := r.requireComplaint("events are missing")
	require.Equal(r.t, strconv.Itoa(r.lackingRows()), find(r.t, `missing_events\s+-+\s+(\d+)`, out))
}

// requireComplaint checks that step 6 fails with the text, and returns its output.
func (r *recovery) requireComplaint(text string) string {
	out, err := r.check()
	require.Error(r.t, err)
	require.Regexp(r.t, text+".*; go back to step 2", out)
	return out
}

// putBack restores the missing events of the first handler, and returns the printed rows.
func (r *recovery) putBack() string {
	return r.succeed(r.adapt(r.putBackBlock(), fmt.Sprintf(countLabels, "+"), ""))
}

func (r *recovery) putBackBlock() string {
	return r.block(troubleshooting, "insert into label")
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
	advice := find(r.t, `nothing was changed[^;]*; (.*)`, out)
	switch regexp.MustCompile(`--yes|discard|run pause|put them back|first undo`).FindString(advice) {
	case "--yes":
		r.run("forget", labels, "--since", r.since, "--yes")
	case "run pause":
		r.run("pause", find(r.t, `run pause "(.*?)"`, advice))
	case "put them back":
		if r.undone != "" {
			r.putBack()
		}
		r.resume()
		r.retryAll(labels)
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
