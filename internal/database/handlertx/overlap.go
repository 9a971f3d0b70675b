package handlertx

import (
	"context"
	"errors"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// On a pool, transactions are independent of each other. Savepoints aren't: they share their locks,
// and rolling one back undoes everything that came after it, no matter who wrote it. To detect when
// that changes the outcome, the event records the source of each write that's made while a
// savepoint is open, and each rollback checks whose writes it's about to undo.

var (
	errOverlap = refusal{
		error: errors.New("the handler began two overlapping transactions that interfere with each other; " +
			"commit or roll back each transaction before beginning the next"),
	}
	errWritesUndone = errors.New("a rollback undid writes or messages from outside the transaction being rolled back; " +
		"after the handler begins a transaction, run statements on that transaction instead of store.DB(), " +
		"and don't publish until it ends; " +
		"if you only use the transaction to recover from a SQL error, replace it with WithStatementRollback")
)

// nestedSavepoint is a savepoint that the handler created with its own SQL inside a [Savepoint], as
// GORM does for nested transactions.
type nestedSavepoint struct {
	name string

	// firstWrite is the index in [savepointStack.writes] of the first write that a rollback would
	// undo.
	firstWrite int
}

// trackChangesLocked records the writes and savepoint commands in a statement that has taken
// effect.
func (e *EventTx) trackChangesLocked(ctx context.Context, stmt statement) {
	if len(e.savepoints.open) == 0 {
		return
	}

	if stmt.effects.MayWrite {
		writer := stmt.source
		if isOutsideSavepoints(ctx) {
			// The caller doesn't expect a savepoint's rollback to undo this write, so record it as
			// coming from the store's DB. See [Savepoint.covers].
			writer.IsDirect = false
		}
		e.savepoints.writes = append(e.savepoints.writes, writer)
	}

	if savepoint := stmt.source.Savepoint; savepoint != nil {
		for _, command := range stmt.effects.Savepoints {
			savepoint.trackNestedLocked(command)
		}
	}
}

// trackNestedLocked applies a SAVEPOINT, RELEASE or ROLLBACK TO command to s.nested.
func (s *Savepoint) trackNestedLocked(command sqltext.Savepoint) {
	if command.Verb == "savepoint" {
		s.nested = append(s.nested, nestedSavepoint{name: command.Name, firstWrite: len(s.event.savepoints.writes)})
		return
	}

	i, ok := s.findNestedLocked(command.Name)
	if !ok {
		return
	}

	// Both commands destroy any later savepoints, but ROLLBACK TO keeps the one it names.
	if command.Verb == "rollback" {
		s.noteUndoneWritesLocked(s.event.writersSinceLocked(s.nested[i].firstWrite))
		s.nested = s.nested[:i+1]
	} else {
		s.nested = s.nested[:i]
	}
}

// findNestedLocked looks up name in s.nested. A name that has been reused refers to the newest
// savepoint.
func (s *Savepoint) findNestedLocked(name string) (index int, ok bool) {
	for i, nested := range slices.Backward(s.nested) {
		if nested.name == name {
			return i, true
		}
	}
	return 0, false
}

// writersSinceLocked returns the sources of the writes from index first onward, except for
// savepoints that have already been rolled back.
func (e *EventTx) writersSinceLocked(first int) []Source {
	return slices.DeleteFunc(slices.Clone(e.savepoints.writes[first:]), func(writer Source) bool {
		return writer.Savepoint != nil && writer.Savepoint.isRolledBack
	})
}

// noteUndoneWritesLocked records that a rollback in s is undoing the writes of the given sources. A
// pool would have kept those that s doesn't cover, so they must not be lost silently.
func (s *Savepoint) noteUndoneWritesLocked(writers []Source) {
	e := s.event
	for _, writer := range writers {
		if s.covers(writer) {
			continue
		}

		switch {
		case slices.Contains(e.savepoints.open, writer.Savepoint):
			// The writer hasn't committed yet, so it can still be told.
			writer.Savepoint.err = errOverlap
		case writer.Savepoint != nil && writer.Savepoint.number > s.number:
			// The writer began and committed inside s. Programs may rely on transactions nesting
			// like that, so this is only logged.
			e.lostWork.hasUndoneCommitted = true
		default:
			e.fatalErr = errWritesUndone
		}
	}
}

// mayHaveWrittenLocked reports whether s may have any writes of its own to undo, given the sources
// that have written since it began.
func (s *Savepoint) mayHaveWrittenLocked(writers []Source) bool {
	return s.mayHaveCalledFunction || s.event.usage.isExposed.Load() || slices.ContainsFunc(writers, s.covers)
}

// covers reports whether writer expects a rollback of s to undo its writes.
func (s *Savepoint) covers(writer Source) bool {
	return writer.Savepoint == s || writer.IsDirect
}

// isRacingLocked reports whether both s and a later savepoint that's still open have read. They
// share their locks, so neither waited for the other, and a write could be based on an outdated
// read.
func (s *Savepoint) isRacingLocked() bool {
	return s.hasRead && slices.ContainsFunc(s.laterSavepointsLocked(), func(later *Savepoint) bool {
		return later.hasRead
	})
}
