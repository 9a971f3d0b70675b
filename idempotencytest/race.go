package idempotencytest

import (
	"fmt"
	"iter"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/scratch"
)

// These are the reasons for logging a race as not tried.
const (
	reasonSecondNotStarted = "the second event didn't start while the first was in progress; " +
		"allow at least two database connections and two concurrent events"
	reasonOneNotProcessed = "one of the two events wasn't processed; check your service's log"
	reasonSecondStalled   = "the second event neither finished nor blocked on a database lock in time; " +
		"if the handler waits on a mutex, lock rows instead; otherwise, the machine may be overloaded, so rerun the test"
	reasonOppositeOrderFails = "the two events fail when their order is reversed; check your service's log"
)

// reasonSameEventID explains why a race or a batch with a copy of an event wasn't tried.
const reasonSameEventID = "Run couldn't give the copy a different event ID; " +
	"if you use WithKey, run the test again without that option"

// testRaces races each event with a copy of itself, and then the last event with each of the events
// from [Service.RaceWith].
func (t *crashTest) testRaces(raceEvents []*message.Message) *finding {
	if t.db.HasSingleWriter() {
		t.logNotTried("concurrent events", "SQLite allows only one writer at a time, so events can't interleave and you can ignore this")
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
		if serial.duplicateID == "" {
			hasReachedAllHandlers = true
		}
	}

	description := fmt.Sprintf("a race between event %d and a copy of it", index+1)
	if hasCopyFailed {
		t.logNotTried(description,
			"the copy (same content, new event ID) failed, which is expected if a unique constraint rejects it")
	} else if !hasReachedAllHandlers {
		t.logNotTried(description, reasonSameEventID)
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

		serial := race.playSerially(scratch.SameIDs)
		if !yield(race, serial) {
			return
		}
		if serial.duplicateID == "" {
			return
		}

		// A handler that skips the plain copy gets its event ID from somewhere else.
		for _, guess := range guessCopiesWithNewID(event, serial.duplicateID) {
			race.pair.second = guess
			guessed := race.playSerially(scratch.SameIDs)
			if !yield(race, guessed) {
				return
			}
		}
	}
}

// hasRoomForRace reports whether another event could interfere between the statements. A single
// write and its COMMIT leave no such gap, unless the write also reads.
func hasRoomForRace(statements []proxy.Statement) bool {
	const statementAndCommit = 2

	if len(statements) == statementAndCommit {
		return statements[0].MayRead()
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

	serial := race.playSerially(scratch.SameIDs)
	if !serial.hasAckedBoth || serial.tables.ClaimCount() <= t.baseline.tables.ClaimCount() {
		return &finding{
			problem: "the event passed to RaceWith wasn't processed",
			cause:   explainUnprocessedRaceEvent(serial),
		}
	}
	if f := race.testInterleavings(serial.run.handlerStatements(last), serial); f != nil {
		return f
	}

	reversed := race.reversed()
	reversedSerial := reversed.playSerially(scratch.SameIDs)
	if !reversedSerial.hasAckedBoth {
		t.logNotTried("a race in which the RaceWith event starts first", reasonOppositeOrderFails)
		return nil
	}
	return reversed.testInterleavings(reversedSerial.run.handlerStatements(last), reversedSerial)
}

func explainUnprocessedRaceEvent(serial serialResult) string {
	hasError := len(serial.run.allErrors()) > 0 || serial.run.middlewareError != ""
	if serial.isSecondHandled || hasError {
		return serial.run.explainUnprocessed()
	}
	return "no protected handler ran for the event; " +
		"check the event's topic, pass its handler's name to Install, and make sure its event ID is unique"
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
func (r raceTest) testInterleavings(statements []proxy.Statement, serial serialResult) *finding {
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

func (r raceTest) testGapBefore(stmt proxy.Statement, serial serialResult) *finding {
	description := fmt.Sprintf("a race in which a second event runs just before the statement %q", stmt.Summary())

	concurrent := r.playConcurrently(stmt.Position, serial.duration)
	if concurrent.status == raceNotTried {
		r.logNotTried(description, concurrent.reason)
		return nil
	}

	diffs, canCompare := r.replayAndCompare(serial.tables, concurrent.tables)
	if len(diffs) > 0 {
		return &finding{
			problem: "two concurrent events gave a different result than running them sequentially in either order" +
				diffLegend,
			diffs: diffs,
			cause: anyOf(r.explainRace(stmt), fixInMemoryState),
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
func (r raceTest) replayAndCompare(inOrder, concurrent scratch.Snapshot) (diffs []scratch.Difference, canCompare bool) {
	if r.ignored.SameTables(inOrder, concurrent) {
		return nil, true
	}

	opposite := r.reversed().playSerially(scratch.SameIDs)
	if !opposite.hasAckedBoth {
		return nil, false
	}
	if r.ignored.SameTables(opposite.tables, concurrent) {
		return nil, true
	}

	r.relearnFromBothOrders(inOrder, opposite.tables)
	if r.ignored.SameTables(inOrder, concurrent) {
		return nil, true
	}
	return r.ignored.DiffTables(opposite.tables, concurrent), true
}

// relearnFromBothOrders repeats both serial orders in a later second, and adds the columns that
// change to the whole test's ignore list. The baseline can't reveal a timestamp, random value or
// generated ID that only a second event writes, such as updated_at.
func (r raceTest) relearnFromBothOrders(inOrder, opposite scratch.Snapshot) {
	waitForNextSecond(time.Now())
	r.relearnColumns(inOrder)
	r.reversed().relearnColumns(opposite)
}

// relearnColumns plays the events serially again, and ignores the columns that differ from the
// earlier result.
func (r raceTest) relearnColumns(earlier scratch.Snapshot) {
	again := r.playSerially(scratch.AdvancedIDs)
	r.ignored.LearnColumns(earlier, again.tables)
}

// explainRace returns the cause and the fix for a race in which the second event ran just before
// stmt.
func (r raceTest) explainRace(stmt proxy.Statement) string {
	if r.pair.isCopy {
		return fmt.Sprintf("a second event ran just before the statement %q "+
			"and changed data that the handler had already read; "+
			"lock the row with SELECT ... FOR UPDATE, or compute the new value in SQL; "+
			"if the row may not exist yet, use an upsert", stmt.Summary())
	}

	return fmt.Sprintf("the second event ran just before the statement %q; "+
		"each handler runs in a single transaction, so neither event saw the other's writes; "+
		"have both handlers start by locking an existing row that they share, such as the parent row, "+
		"with SELECT ... FOR UPDATE (on MySQL, also use Read Committed), or use Serializable isolation; "+
		"see docs/guides/one-transaction.md#races-between-concurrent-events", stmt.Summary())
}
