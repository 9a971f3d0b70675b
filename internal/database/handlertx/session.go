package handlertx

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"sync"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

var (
	// ErrRefused is what a handler gets that calls Commit or Rollback.
	ErrRefused = errors.New("handlers must not end the transaction; return an error to roll back or nil to commit")
	// ErrEnded is what Commit returns if the handler has executed COMMIT or ROLLBACK as SQL.
	ErrEnded = fmt.Errorf("%w: %w", idempotency.ErrTxEnded, ErrRefused)

	errOver = fmt.Errorf("%w: the handler has returned", idempotency.ErrTxEnded)
)

// Session is the handler's side of an event's transaction.
type Session struct {
	// Judge returns who caused the error of a statement.
	Judge func(err error) idempotency.Fault

	// mu is held while a statement runs.
	mu sync.Mutex
	// refusal is what all further statements return.
	refusal error
	// failure is the error of the last statement that failed. isAborted says that it is PostgreSQL's, and that no call has succeeded since.
	failure   error
	isAborted bool
	// goneBecause is the error that led to errGone.
	goneBecause error
	restart     error
	fault       idempotency.Fault
	// expired says that a statement's context has ended, which makes drivers close the connection.
	expired bool
	// isCanceledByHandler is set instead of expired if the handler canceled a statement because of an error of its own.
	isCanceledByHandler bool
	// hazards counts the calls after which RELEASE might fail.
	hazards int

	isLost, isClosedByDriver, hasDeadlocked bool
}

// Refusing returns a session that refuses all statements with err.
func Refusing(err error) *Session { return &Session{refusal: err} }

// Do runs a statement of the handler, unless the transaction is over. The session remembers an error even if the handler hides
// it.
func (s *Session) Do(ctx context.Context, statement func() error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := cmp.Or(s.refusal, s.restart); err != nil {
		return err
	}
	err := statement()
	if err == nil {
		s.isAborted = false
		return nil
	}
	s.NoteClosing(err)
	s.hazards++
	// InFailedTransaction only follows another error, and must not hide it.
	if s.isAftermath(err) {
		return err
	}
	isOwnCancellation := s.isOwnCancellation(ctx, err)
	// A call that never reaches the server, such as a deferred Rollback after Commit, must not hide why the transaction is aborted.
	if isFromServer := drivers.PostgreSQLState(err) != ""; isFromServer || (!s.isAborted && !errors.Is(err, sql.ErrTxDone)) {
		s.failure, s.isAborted = err, isFromServer
	}
	if isOwnCancellation {
		s.isCanceledByHandler = true
		return err
	}
	s.expired = s.expired || ctx.Err() != nil
	s.note(err)
	return err
}

// isOwnCancellation reports whether a statement failed only because the handler canceled it.
// Call it before err is saved as the session's failure.
func (s *Session) isOwnCancellation(ctx context.Context, err error) bool {
	if !isCanceledWithCause(ctx) || s.Judge(err) == idempotency.FaultDatabase {
		return false
	}
	if s.isCanceledByHandler {
		return true
	}

	// An earlier error without a code may be a broken connection, and the very reason for the cancellation.
	return s.failure == nil || sqlstate.Of(s.failure) != "" || drivers.SQLiteCode(s.failure) != 0
}

// isCanceledWithCause reports whether the handler canceled ctx and gave an error as the cause, as an
// errgroup does. A deadline doesn't count, since the database may be too slow to meet it. Neither does
// a cancellation without a more specific cause, which may be a hand-written timeout.
func isCanceledWithCause(ctx context.Context) bool {
	if !errors.Is(ctx.Err(), context.Canceled) {
		return false
	}

	// A shutdown or a rebalance can have a cause too, but cancels the handler's whole context.
	handler := handlerctx.From(ctx)
	if handler == nil || handler.Err() != nil {
		return false
	}

	cause := context.Cause(ctx)
	return cause != context.Canceled && cause != context.DeadlineExceeded //nolint:errorlint // An error that wraps either comes from other work.
}

// Restart gives up the attempt so that it runs again, without using up a retry. It returns cause, as do all later statements.
// Call it inside [Session.Do] or after [Session.End].
func (s *Session) Restart(cause error) error {
	s.restart = cause
	return cause
}

// Restarted returns the cause of [Session.Restart], or nil. Commit calls it after [Session.End], and must roll back if there is one.
func (s *Session) Restarted() error { return s.restart }

func (s *Session) note(err error) {
	s.hasDeadlocked = s.hasDeadlocked || drivers.IsDeadlock(err)
	s.blame(s.Judge(err))
}

func (s *Session) blame(culprit idempotency.Fault) {
	if culprit == idempotency.FaultDatabase || s.fault == idempotency.FaultHandler {
		s.fault = culprit
	}
}

// End refuses all further statements. It waits for one that a goroutine of the handler still runs.
func (s *Session) End() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refusal = errOver
}

// IsSuspect reports whether a statement failed because an earlier handler may have changed the session. The next attempt needs
// another one.
func (s *Session) IsSuspect() bool { return sqlstate.SuggestsDirtySession(s.failure) }

// NoteClosing notes whether the driver has closed the connection because of err. The database is not at fault then.
func (s *Session) NoteClosing(err error) {
	s.isClosedByDriver = s.isClosedByDriver || drivers.ClosesAfter(err)
}

// isAftermath reports whether err only follows from an earlier error.
func (s *Session) isAftermath(err error) bool {
	isClosed := errors.Is(err, driver.ErrBadConn) || errors.Is(err, sql.ErrConnDone)
	return sqlstate.Of(err) == sqlstate.InFailedTransaction || s.isClosedByDriver && isClosed
}

// Lost notes that the connection is lost.
func (s *Session) Lost() {
	if s.isClosedByDriver {
		return
	}
	// Most drivers close the connection in order to cancel a statement.
	if s.isCanceledByHandler && !s.expired {
		return
	}
	s.isLost = true
	if s.expired {
		s.blame(idempotency.FaultUnclear)
	} else {
		s.blame(idempotency.FaultDatabase)
	}
}

// IsLost reports whether the attempt failed because its connection is lost. The middleware calls it.
func (s *Session) IsLost() bool { return s.isLost && s.restart == nil }

// HasDeadlocked reports whether a statement met a deadlock. The middleware calls it.
func (s *Session) HasDeadlocked() bool { return s.hasDeadlocked }

// RolledBack returns the error of Commit for a transaction that was rolled back.
func (s *Session) RolledBack(err error) error {
	s.note(err)
	return fmt.Errorf("%w: %w", idempotency.ErrRolledBack, s.Explain(err))
}

// Explain adds the cause to an error that only follows from an earlier one. The middleware calls it with the errors of handlers.
func (s *Session) Explain(err error) error {
	// A goroutine of the handler may still run a statement.
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case errors.Is(err, errGone) && s.goneBecause != nil:
		return fmt.Errorf("%w: %s", err, s.goneBecause.Error())
	case !s.isAftermath(err) || s.failure == nil:
		return err
	}
	err = fmt.Errorf("a statement failed and the handler ignored its error; return it, use ON CONFLICT, or run the statement in a savepoint: %w; then: %w", s.failure, err)
	// An outage or a missing table says nothing about the event, so only other errors of the server count as a refusal.
	if sqlstate.Of(s.failure) != "" && s.Judge(s.failure) == idempotency.FaultHandler && !s.IsSuspect() {
		return fault.HiddenRefusal(err)
	}
	return err
}

// Fault implements [idempotency.Tx]. The errors that the session has seen decide. If there were none, the code in err does,
// because some statements go around the session.
func (s *Session) Fault(err error) idempotency.Fault {
	switch {
	case s.restart != nil:
		return idempotency.FaultDatabase
	// Trouble that the handler has dealt with in a savepoint must not keep a refused event alive.
	case fault.IsHiddenRefusal(err):
		return idempotency.FaultHandler
	case s.fault == idempotency.FaultHandler:
		return sqlstate.Fault(err)
	}
	return s.fault
}
