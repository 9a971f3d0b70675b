package handlertx

import (
	"context"
	"errors"
	"slices"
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
		"and don't publish or begin another transaction until it ends; " +
		"if you only use the transaction to recover from a SQL error, replace it with WithStatementRollback")
)

// trackChangesLocked records the writes and savepoint commands in a statement that has taken
// effect.
func (e *EventTx) trackChangesLocked(ctx context.Context, stmt statement) {
	if stmt.effects.MayWrite && len(e.savepoints.open) > 0 {
		writer := stmt.source
		if isOutsideSavepoints(ctx) {
			// The caller doesn't expect a savepoint's rollback to undo this write, so record it as
			// coming from the store's DB. See [Savepoint.covers].
			writer.IsDirect = false
		}
		e.savepoints.writes = append(e.savepoints.writes, writer)
	}

	for _, command := range stmt.effects.Savepoints {
		e.trackNamedLocked(stmt, command) //nolint:contextcheck // No context ends such a savepoint.
	}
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

		if slices.Contains(e.savepoints.open, writer.Savepoint) {
			// The writer hasn't committed yet, so it can still be told.
			writer.Savepoint.err = errOverlap
		} else {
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
