package idempotencytest

import (
	"fmt"
	"regexp"
	"time"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/scratch"
)

// joinedUpdateSQL matches an UPDATE that selects its rows with a join or a list. Such a statement
// changes each row once, however many events match the row.
var joinedUpdateSQL = regexp.MustCompile(`(?i)^(with\b.*)?\bupdate\b.*\b(from|join|in|any)\b`)

// confirmedDiffs returns how a batch differs from the same events processed one by one.
//
// It plays more runs before it believes a difference, because the baseline can't reveal a
// timestamp, random value or generated ID that only a second event writes, such as updated_at.
//
// needsOrderingKey is true, and there are no diffs, if an unordered batch got two of the user's
// events whose order matters. In production they must share an ordering key, so they'd never be in
// the same batch.
func (b *batchTest) confirmedDiffs(want, got *run) (diffs []scratch.Difference, needsOrderingKey bool) {
	if b.sameOutcome(want, got) {
		return nil, false
	}
	if b.kind == orderedBatches {
		return b.confirmOrdered(want, got), false
	}
	return b.confirmUnordered(want, got)
}

// confirmOrdered requires the batch to match the events in their original order.
func (b *batchTest) confirmOrdered(want, got *run) []scratch.Difference {
	waitForNextSecond(time.Now())

	var payloadDiffs []scratch.Difference
	for range confirmationRuns {
		want = b.replayAndLearn(want)

		// A batch with the wrong rows gets no second try, because the handler might then keep the
		// order by chance.
		if tableDiffs := b.ignored.DiffTables(want.tables, got.tables); len(tableDiffs) > 0 {
			return tableDiffs
		}

		payloadDiffs = b.diffPayloads(want, got)
		if len(payloadDiffs) == 0 {
			return nil
		}

		got = b.playPair(inBatch, got.scenario)
	}
	return payloadDiffs
}

// confirmUnordered accepts a batch that matches the events in either order.
func (b *batchTest) confirmUnordered(want, got *run) (diffs []scratch.Difference, needsOrderingKey bool) {
	opposite := b.reversed().playPair(oneByOne, scenario{})
	if b.sameOutcome(opposite, got) {
		return nil, false
	}

	waitForNextSecond(time.Now())
	for range confirmationRuns {
		want = b.replayAndLearn(want)
		opposite = b.reversed().replayAndLearn(opposite)
		got = b.playPair(inBatch, got.scenario)
		if b.sameOutcome(want, got) || b.sameOutcome(opposite, got) {
			return nil, false
		}

		// One repeat is enough to confirm wrong rows. Only payloads need more.
		if !b.ignored.SameTables(want.tables, got.tables) && !b.ignored.SameTables(opposite.tables, got.tables) {
			break
		}
	}

	if !b.pair.isCopy {
		orderMatters := !b.hasCommittedBoth(opposite) || !b.sameOutcome(want, opposite)
		if orderMatters {
			return nil, true
		}
	}
	return b.diffOutcomes(want, got), false
}

// replayAndLearn processes the events one by one again, and ignores whatever differs from the
// earlier run.
func (b *batchTest) replayAndLearn(earlier *run) *run {
	again := b.playPair(oneByOne, scenario{ids: scratch.AdvancedIDs})
	b.ignored.LearnColumns(earlier.tables, again.tables)
	b.learnPayloadFields(earlier, again)
	return again
}

func (b *batchTest) sameOutcome(want, got *run) bool {
	return len(b.diffOutcomes(want, got)) == 0
}

func (b *batchTest) diffOutcomes(want, got *run) []scratch.Difference {
	return append(b.ignored.DiffTables(want.tables, got.tables), b.diffPayloads(want, got)...)
}

// explainBatch returns the likely cause and the fix for a batch with the wrong outcome.
func (b *batchTest) explainBatch(got *run, diffs []scratch.Difference) string {
	const ifIntended = "; if the difference is intended, ignore it with Service.MayDiffer; " +
		"see docs/guides/batches.md#testing"

	fix := "group the events by row and sum their values before writing"
	if b.kind == orderedBatches {
		fix = fixMergeInOrder
	}

	eventsShareRows := b.pair.isCopy || b.kind == orderedBatches
	if eventsShareRows {
		for _, stmt := range got.statements {
			if stmt.InHandler && joinedUpdateSQL.MatchString(stmt.Text) && scratch.MentionsAnyTable(stmt.Text, diffs) {
				cause := fmt.Sprintf("the statement %q updates each row only once, even if two events match it; %s",
					stmt.Summary(), fix)
				return cause + ifIntended
			}
		}
	}

	if b.kind == orderedBatches {
		return "an ordered batch can contain several events with the same ordering key, " +
			"and the handler probably keeps only the first event, reuses a stale read of the row, " +
			"or reorders the events in a map or a sort; " + fix + ifIntended
	}
	return "the handler probably uses only one of its messages, such as msgs[0], " +
		"or lets two events for the same row overwrite each other; " +
		"process every message, and sum the values for each row" + ifIntended
}
