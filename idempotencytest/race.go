package idempotencytest

import (
	"fmt"
	"iter"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// These are the reasons for logging a race as not tried.
const (
	reasonSecondNotStarted   = "the second handler did not start; allow two connections and two events at a time"
	reasonOneNotProcessed    = "one of them was not processed; see the log of the service"
	reasonSecondStalled      = "the second handler neither finished nor waited for the database"
	reasonOppositeOrderFails = "the events fail in the opposite order"
)

// testRaces races each event with a copy of itself, and then the last event with each of the events
// from [Service.RaceWith].
func (t *crashTest) testRaces(raceEvents []*message.Message) *finding {
	if t.db.hasSingleWriter() {
		t.logNotTried("two events at once", "SQLite has one writer")
		return nil
	}

	for i := range t.events {
		if f := t.testRaceWithCopy(i); f != nil {
			return f
		}
	}
	for _, event := range raceEvents {
		if f := t.testRaceWithUserEvent(event); f != nil {
			return f
		}
	}
	return nil
}

// testRaceWithCopy races an event with a copy that has another event ID, and so competes for the
// same rows.
func (t *crashTest) testRaceWithCopy(index int) *finding {
	statements := t.baseline.handlerStatements(index)
	if !hasRoomForRace(statements) {
		return nil
	}

	// Handlers can take their event IDs from different places, so it may take several copies to
	// reach them all. The two flags only decide what's logged as not tried.
	var hasCopyFailed, hasReachedAllHandlers bool
	for race, serial := range t.playCopiesSerially(index) {
		if !serial.isSecondHandled {
			continue
		}
		if !serial.hasAckedBoth {
			hasCopyFailed = true
			continue
		}

		if f := race.testInterleavings(statements, serial); f != nil {
			return f
		}
		if serial.hasReachedAllHandlers {
			hasReachedAllHandlers = true
		}
	}

	description := fmt.Sprintf("two events at once with event %d", index+1)
	if hasCopyFailed {
		t.logNotTried(description, "a second event with the same content fails")
	} else if !hasReachedAllHandlers {
		t.logNotTried(description, "Run cannot give a copy another event ID")
	}
	return nil
}

// playCopiesSerially pairs an event with each copy that's worth trying. It yields the race for each
// pair, along with the result of processing the pair serially.
func (t *crashTest) playCopiesSerially(index int) iter.Seq2[raceTest, serialResult] {
	return func(yield func(raceTest, serialResult) bool) {
		event := t.events[index]
		race := raceTest{
			crashTest: t,
			pair:      eventPair{first: event, second: copyWithNewID(event), index: index, isCopy: true},
		}

		serial := race.playSerially(sameIDs)
		if !yield(race, serial) {
			return
		}
		if serial.duplicateID == "" {
			return
		}

		// A handler that skips the plain copy gets its event ID from somewhere else.
		for _, guess := range guessCopiesWithNewID(event, serial.duplicateID) {
			race.pair.second = guess
			guessed := race.playSerially(sameIDs)
			if !yield(race, guessed) {
				return
			}
		}
	}
}

// hasRoomForRace reports whether another event could interfere between the statements. A single
// write and its COMMIT leave no such gap, unless the write also reads.
func hasRoomForRace(statements []statement) bool {
	const statementAndCommit = 2

	if len(statements) == statementAndCommit {
		return readingSQL.MatchString(statements[0].text)
	}
	return len(statements) > statementAndCommit
}

// testRaceWithUserEvent races the last event with one from [Service.RaceWith]. The two send
// different statements, so each takes a turn at being paused.
func (t *crashTest) testRaceWithUserEvent(event *message.Message) *finding {
	last := len(t.events) - 1
	race := raceTest{
		crashTest: t,
		pair:      eventPair{first: t.events[last], second: event, index: last},
	}

	serial := race.playSerially(sameIDs)
	if !serial.hasAckedBoth || serial.tables.claimCount() <= t.baseline.tables.claimCount() {
		return &finding{problem: "the event of RaceWith is never processed", cause: explainUnprocessedRaceEvent(serial)}
	}
	if f := race.testInterleavings(serial.run.handlerStatements(last), serial); f != nil {
		return f
	}

	reversed := race.reversed()
	reversedSerial := reversed.playSerially(sameIDs)
	if !reversedSerial.hasAckedBoth {
		t.logNotTried("the event of RaceWith first", reasonOppositeOrderFails)
		return nil
	}
	return reversed.testInterleavings(reversedSerial.run.handlerStatements(last), reversedSerial)
}

func explainUnprocessedRaceEvent(serial serialResult) string {
	hasError := len(serial.run.allErrors()) > 0 || serial.run.middlewareError != ""
	if serial.isSecondHandled || hasError {
		return serial.run.explainUnprocessed()
	}
	return "no protected handler got it; " +
		"check its topic, name its handler in Install, and give it an event ID of its own"
}

// raceTest checks that two concurrent events are serializable: they must leave the same result as
// they would one after the other, in either order. Rather than relying on timing, it pauses the
// first event before one of its statements and delivers the second in that gap.
type raceTest struct {
	*crashTest

	pair eventPair
}

func (r raceTest) reversed() raceTest {
	r.pair = r.pair.reversed()
	return r
}

// testInterleavings runs the second event in each gap between the first event's statements.
func (r raceTest) testInterleavings(statements []statement, serial serialResult) *finding {
	if len(statements) == 0 {
		return nil
	}

	for _, stmt := range statements[1:] {
		if f := r.testGapBefore(stmt, serial); f != nil {
			return f
		}
	}
	return nil
}

func (r raceTest) testGapBefore(stmt statement, serial serialResult) *finding {
	description := fmt.Sprintf("two events at once before %q", stmt.summary())

	concurrent := r.playConcurrently(stmt.position, serial.duration)
	if concurrent.status == raceNotTried {
		r.logNotTried(description, concurrent.reason)
		return nil
	}

	diffs, canCompare := r.replayAndCompare(serial.tables, concurrent.tables)
	if len(diffs) > 0 {
		return &finding{
			problem: "two events at once leave what they never leave one after the other",
			diffs:   diffs,
			cause:   anyOf(r.explainRace(stmt), fixInMemoryState),
		}
	}

	if concurrent.status == racePartial {
		r.logNotTried(description, concurrent.reason)
	} else if !canCompare {
		r.logNotTried(description, reasonOppositeOrderFails)
	}
	return nil
}

// replayAndCompare returns differences only if the concurrent result matches neither serial
// order. canCompare is false if the opposite order is needed, but the events fail in that order.
//
// Before it reports a difference, it plays more runs, which may add columns to r.ignored.
func (r raceTest) replayAndCompare(inOrder, concurrent snapshot) (diffs []difference, canCompare bool) {
	if r.ignored.sameTables(inOrder, concurrent) {
		return nil, true
	}

	opposite := r.reversed().playSerially(sameIDs)
	if !opposite.hasAckedBoth {
		return nil, false
	}
	if r.ignored.sameTables(opposite.tables, concurrent) {
		return nil, true
	}

	r.relearnFromBothOrders(inOrder, opposite.tables)
	if r.ignored.sameTables(inOrder, concurrent) {
		return nil, true
	}
	return r.ignored.diffTables(opposite.tables, concurrent), true
}

// relearnFromBothOrders repeats both serial orders in a later second, and adds the columns that
// change to the whole test's ignore list. The baseline can't reveal a timestamp, random value or
// generated ID that only a second event writes, such as updated_at.
func (r raceTest) relearnFromBothOrders(inOrder, opposite snapshot) {
	waitForNextSecond(time.Now())
	r.relearnColumns(inOrder)
	r.reversed().relearnColumns(opposite)
}

// relearnColumns plays the events serially again, and ignores the columns that differ from the
// earlier result.
func (r raceTest) relearnColumns(earlier snapshot) {
	again := r.playSerially(advancedIDs)
	r.ignored.learnColumns(earlier, again.tables)
}

// explainRace returns the cause and the fix for a race in which the second event ran just before
// stmt.
func (r raceTest) explainRace(stmt statement) string {
	if r.pair.isCopy {
		return fmt.Sprintf("another event came before %q and changed what the handler had read; "+
			`lock the row with "for update", or let the database calculate; `+
			"if the row may not exist yet, use an upsert", stmt.summary())
	}

	return fmt.Sprintf("the other event came before %q; "+
		"the whole handler is one transaction, so the two events did not see each other's writes; "+
		`let both first lock a row that they share, such as the order, with "for update" `+
		"(on MySQL at Read Committed), or use Serializable; "+
		"the row must exist already; see docs/guides/one-transaction.md", stmt.summary())
}
