package handlertx

import (
	"context"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// This file implements WithStatementRollback. A failed statement aborts its transaction on
// PostgreSQL, so each statement on the store's DB gets a savepoint, and is undone if the server
// rejects its data. Any other failure leaves the transaction aborted.
//
// After a success, the savepoint stays behind as a spare, so that its release shares a round trip
// with the next savepoint or with COMMIT.

const (
	statementSavepointName = "idempotency_statement"

	// maxSubtransactions is the point at which statements stop getting savepoints. PostgreSQL caches
	// 64 subtransaction IDs per session, and one session that overflows the cache slows down reads
	// in all the others. See https://www.postgresql.org/docs/current/subxacts.html.
	maxSubtransactions = 60
)

// advice tells the user what to do about a SQL error that the handler swallowed.
type advice string

const (
	adviceUseOption advice = "return the error, wrap the statement in a savepoint, " +
		"or use WithStatementRollback to continue after PostgreSQL rejects data written through store.DB()"

	adviceNotData advice = "return the error, " +
		"since WithStatementRollback undoes a statement only if PostgreSQL rejected its data"

	adviceInTransaction advice = "return the error, " +
		"since WithStatementRollback covers only statements on store.DB() outside the handler's own transactions"

	adviceIsolation advice = "WithStatementRollback can recover from a constraint violation only at Read Committed; " +
		"at this isolation level, return the error or use ON CONFLICT"

	adviceTooManyWrites advice = "WithStatementRollback covers only the first 60 writes of a transaction, " +
		"so combine writes into fewer statements or use ON CONFLICT"
)

// statementRollback is the state of an event's statement savepoints.
type statementRollback struct {
	isEnabled bool

	// hasManualTx is set once the handler has sent BEGIN or COMMIT as SQL, after which we can't tell
	// which statements would have stood alone on a pool.
	hasManualTx bool

	// subtransactions counts the savepoints that may have taken a subtransaction ID, apart from
	// those in [savepointStack.begun].
	subtransactions int
}

func (e *EventTx) enableStatementRollback() {
	// MySQL and SQLite undo a rejected statement by themselves.
	e.undo.isEnabled = e.levels.Syntax == sqltext.PostgreSQL

	e.watchPassingFaults()
}

// runUndoablyLocked is like runLocked, but undoes stmt if PostgreSQL rejects its data. That error
// is returned as rejection instead of err, because it has left the transaction healthy.
func (e *EventTx) runUndoablyLocked(ctx context.Context, stmt statement, execute ExecuteFunc) (rejection, err error) {
	if obstacle := e.savepointObstacleLocked(stmt); obstacle != "" {
		err := e.runLocked(ctx, stmt, execute)
		e.adviseLocked(err, obstacle)
		e.noteTxCommandsLocked(stmt)
		return nil, err
	}

	name, err := e.openStatementSavepointLocked(ctx)
	if err != nil {
		return nil, err
	}

	err = e.runLocked(ctx, stmt, execute)
	switch {
	case err == nil:
		return nil, e.keepStatementLocked(ctx, stmt, name)

	case !sqlstate.IsDataRejected(err), sqlstate.MayBeServerLimit(err), sqlstate.IsOutOfIDs(err):
		// If the driver refused the statement, the transaction carries on inside its savepoint.
		e.undo.subtransactions++
		e.adviseLocked(err, adviceNotData)
		return nil, err

	case sqlstate.IsViolation(err) && !e.IsReadCommitted():
		// The statement may have run into a row that the snapshot hides. A handler that went on to
		// update that row would silently change nothing.
		e.adviseLocked(err, adviceIsolation)
		return nil, err

	default:
		return err, e.undoStatementLocked(ctx, name)
	}
}

// savepointObstacleLocked explains why stmt can't have a savepoint, or returns "" if it can.
func (e *EventTx) savepointObstacleLocked(stmt statement) advice {
	// lib/pq spreads a COPY over several calls, and nothing else may be sent in between. On a pool,
	// it allows one only in a transaction.
	isStreamed := stmt.effects.Verb == "copy" && strings.Contains(strings.ToLower(stmt.text), "stdin")

	// Releasing our savepoint would destroy any that the statement creates.
	isTxCommand := stmt.beginsOrEnds() || len(stmt.effects.Savepoints) > 0

	switch {
	case stmt.source != (Source{}), e.undo.hasManualTx, isStreamed, isTxCommand:
		return adviceInTransaction
	case e.undo.subtransactions+e.savepoints.begun >= maxSubtransactions:
		return adviceTooManyWrites
	default:
		return ""
	}
}

func (s statement) beginsOrEnds() bool {
	return s.effects.MayEnd || s.effects.Verb == "begin" || s.effects.Verb == "start"
}

// noteTxCommandsLocked records the transactions and savepoints that the handler manages in SQL.
func (e *EventTx) noteTxCommandsLocked(stmt statement) {
	if stmt.beginsOrEnds() {
		e.undo.hasManualTx = true
	}

	for _, command := range stmt.effects.Savepoints {
		if command.Verb == "savepoint" {
			e.undo.subtransactions++
		}
	}
}

// adviseLocked saves the advice for [Session.Explain] if err is what aborted the transaction.
func (e *EventTx) adviseLocked(err error, text advice) {
	if hasErrorCode(err) && !e.isFollowUpErrorLocked(err) {
		e.advice = text
	}
}

// openStatementSavepointLocked makes sure that the newest savepoint is empty, and returns its name.
func (e *EventTx) openStatementSavepointLocked(ctx context.Context) (name string, err error) {
	if e.adoptSpareSavepointLocked() {
		return firstSavepointName, nil
	}

	control := "savepoint " + statementSavepointName
	if release := e.TakeSpareSavepoint(); release != "" {
		control = release + ";\n" + control
	}
	return statementSavepointName, e.conn.Control(controlContext(ctx), control)
}

// keepStatementLocked turns the savepoint of a successful statement into the spare.
func (e *EventTx) keepStatementLocked(ctx context.Context, stmt statement, name string) error {
	// A plain query takes no subtransaction ID, and a statement that's undone gives its ID back.
	if stmt.effects.MayWrite || stmt.effects.MayCall || e.levels.Syntax.MayLock(stmt.text) {
		e.undo.subtransactions++
	}

	e.spare.name.Store(&name)
	if e.usage.isBypassed.Load() {
		return e.ReleaseSpareSavepoint(ctx)
	}
	return nil
}

func (e *EventTx) undoStatementLocked(ctx context.Context, name string) error {
	err := e.conn.Control(controlContext(ctx), rollbackSQL(name))
	if err != nil {
		e.abandonLocked(err)
	}
	return err
}
