package handlertx

import (
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// namedSavepoint is a savepoint that the handler created with its own SQL, as GORM and pgx do for
// nested transactions.
type namedSavepoint struct {
	name string

	// owner is the [Savepoint] that it was created in, if any.
	owner *Savepoint

	// firstWrite is the index in [savepointStack.writes] of the first write that a rollback would
	// undo.
	firstWrite int

	part part
}

// part is the work that the handler has done since it created a savepoint of either kind.
type part struct {
	*handlerctx.Savepoint

	// writesBefore is the value of [savepointStack.knownWrites] when the savepoint began.
	writesBefore int

	// isInScript is set if the savepoint was created by a script that writes, perhaps after that point.
	isInScript bool
}

func (e *EventTx) beginPartLocked(ctx context.Context) part {
	return part{Savepoint: e.handler.BeginSavepoint(ctx), writesBefore: e.savepoints.knownWrites}
}

// endPartLocked ends p. A query that may have called a function doesn't count as a write, since a
// guess must not drop a callback.
func (e *EventTx) endPartLocked(p part, isRolledBack bool) {
	hasUndoneWrites := isRolledBack && (p.isInScript || e.savepoints.knownWrites > p.writesBefore)
	p.End(hasUndoneWrites)

	if hasUndoneWrites {
		e.savepoints.knownWrites = p.writesBefore
	}
}

// separateLateWritesLocked starts a new part if a goroutine's transaction first writes after the
// handler has returned. Rolling those writes back must not drop the callbacks that the handler
// happened to register while the transaction was open.
func (e *EventTx) separateLateWritesLocked(stmt statement) {
	s := stmt.source.Savepoint
	isFirstWrite := s != nil && stmt.effects.Writes && e.savepoints.knownWrites == s.part.writesBefore
	if isFirstWrite && e.handler.HasReturned() {
		e.endPartLocked(s.part, false)
		s.part = e.beginPartLocked(s.ctx)
	}
}

// RowCount is the number of rows that a statement has affected or returned.
type RowCount struct {
	Text string
	Rows int64
}

// NoteRowCountsLocked takes the counts of all the statements in a successful call. If they've changed
// no rows, a rollback has nothing of theirs to undo, so they aren't a reason to drop a callback. Call
// it only inside [EventTx.Run].
func (e *EventTx) NoteRowCountsLocked(counts ...RowCount) {
	if len(e.savepoints.open) == 0 && len(e.savepoints.named) == 0 {
		return
	}

	wasCounted := false
	for _, count := range counts {
		effects := e.levels.Syntax.Effects(count.Text)
		if effects.Writes && (count.Rows != 0 || !effects.CountsRows) {
			return
		}
		wasCounted = wasCounted || effects.Writes
	}

	if wasCounted {
		e.savepoints.knownWrites--
	}
}

// trackNamedLocked applies one of stmt's SAVEPOINT, RELEASE and ROLLBACK TO commands.
func (e *EventTx) trackNamedLocked(stmt statement, command sqltext.Savepoint) {
	if command.Verb == "savepoint" {
		e.addNamedLocked(stmt, namedSavepoint{
			name:       command.Name,
			owner:      stmt.source.Savepoint,
			firstWrite: len(e.savepoints.writes),
		})
		return
	}

	i, ok := e.findNamedLocked(command.Name)
	if !ok {
		return
	}
	target := e.savepoints.named[i]
	isRollback := command.Verb == "rollback"

	// Both commands destroy any later savepoints, whose work belongs to the target too.
	for _, later := range e.savepoints.named[i+1:] {
		later.part.End(false)
	}
	e.endPartLocked(target.part, isRollback)
	e.savepoints.named = e.savepoints.named[:i]
	if !isRollback {
		return
	}

	// ROLLBACK TO keeps the savepoint that it names.
	e.addNamedLocked(stmt, target)

	// Outside its own transactions, the handler means to undo whatever its repositories have written.
	if target.owner != nil {
		target.owner.noteUndoneWritesLocked(e.writersSinceLocked(target.firstWrite))
	}
}

func (e *EventTx) addNamedLocked(stmt statement, named namedSavepoint) {
	named.part = e.beginPartLocked(context.Background())
	named.part.isInScript = stmt.effects.Writes
	e.savepoints.named = append(e.savepoints.named, named)
}

// findNamedLocked looks up a savepoint. A name that has been reused refers to the newest one.
func (e *EventTx) findNamedLocked(name string) (index int, ok bool) {
	for i, named := range slices.Backward(e.savepoints.named) {
		if named.name == name {
			return i, true
		}
	}
	return 0, false
}

// endNamedLocked ends the savepoints that the handler created inside s, which is ending. Their
// work belongs to s too.
func (s *Savepoint) endNamedLocked() {
	e := s.event
	e.savepoints.named = slices.DeleteFunc(e.savepoints.named, func(named namedSavepoint) bool {
		if named.owner == s {
			named.part.End(false)
		}
		return named.owner == s
	})
}
