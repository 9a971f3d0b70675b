package handlertx

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

var (
	// ErrRefused is returned to a handler that calls Commit or Rollback on the event's transaction.
	ErrRefused = errors.New("handlers must not end the transaction; return an error to roll back or nil to commit")

	// ErrEnded means that the handler ended the event's transaction in a way that couldn't be refused,
	// such as in a stored procedure or on the driver's connection.
	ErrEnded = fmt.Errorf("%w: %w", idempotency.ErrTxEnded, ErrRefused)

	errHandlerReturned = fmt.Errorf("%w: the event's handler has already returned", idempotency.ErrTxEnded)
	errRolledBack      = errors.New("an earlier statement failed and rolled back the event's transaction; " +
		"return that statement's error from the handler")
)

// Session runs a handler's statements one at a time and remembers how they failed. Handlers may
// swallow or replace errors, so the error that a handler returns isn't enough to tell whether the
// database was at fault.
//
// Methods whose names end in Locked must be called with mu held, as it is inside [Session.Do], or
// after [Session.End].
type Session struct {
	// Judge returns who is at fault for a statement's error. It's required, except in an
	// [EndedSession], which runs no statements.
	Judge func(err error) idempotency.Fault

	// mu is held while a statement runs, and guards the fields below. After [Session.End], the
	// handler can no longer change them, so the store and the middleware don't need to lock.
	mu sync.Mutex

	// endedErr is set once the session has ended, and restartErr once the attempt has to run again
	// at another isolation level. Either one fails all later statements.
	endedErr   error
	restartErr error

	// lastFailure is the error from the last statement that failed.
	lastFailure error

	// advice says why WithStatementRollback didn't undo lastFailure. It's empty without the option.
	advice advice

	// isAborted is set if lastFailure came from a PostgreSQL server and no call has succeeded
	// since.
	isAborted bool

	// rollbackCause is the error that made [EventTx.abandonLocked] give up on the transaction.
	// [Session.Explain] adds it to errRolledBack.
	rollbackCause error

	// fault is who is at fault for the errors so far. It starts as noDatabaseFault.
	fault idempotency.Fault

	// hasContextExpired is set if a statement failed with its context done, which makes drivers
	// close the connection.
	hasContextExpired bool

	// costlyDeadlines has each deadline that has cost the handler a statement or rows.
	costlyDeadlines []time.Time

	// timeoutErr is the error of a statement that ran past its deadline, until a call succeeds.
	// afterTimeoutErr is the latest error that seems to follow from it.
	timeoutErr      error
	afterTimeoutErr error

	// isCanceledByHandler is set instead of hasContextExpired if the handler canceled the statement
	// because of an error of its own.
	isCanceledByHandler bool

	// releaseHazards counts the calls that might cause a later RELEASE SAVEPOINT to fail.
	// See [Savepoint.canDelayReleaseLocked].
	releaseHazards int

	// isLost is set if the connection stopped working, and the handler isn't known to have caused
	// that.
	isLost bool

	// isClosedByDriver is set if an error made the driver close a healthy connection.
	isClosedByDriver bool

	hasDeadlocked bool
}

// EndedSession returns a session that fails every statement with err.
func EndedSession(err error) *Session {
	return &Session{endedErr: err}
}

// Do runs one of the handler's calls while holding the session's mutex, and remembers the error if
// the call fails. If the attempt is already over, Do fails without running the call.
func (s *Session) Do(ctx context.Context, call func() error) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.endedErr != nil {
		return s.endedErr
	}
	if s.restartErr != nil {
		return s.restartErr
	}

	if err := call(); err != nil {
		s.noteFailureLocked(ctx, err)
		return err
	}

	s.isAborted = false
	s.timeoutErr, s.afterTimeoutErr = nil, nil
	return nil
}

// End makes all later statements fail. If one of the handler's goroutines is still running a
// statement, End waits for it.
func (s *Session) End() {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.endedErr = errHandlerReturned
}

func (s *Session) noteRollbackCauseLocked(cause error) {
	s.rollbackCause = cause
}

func (s *Session) noteFailureLocked(ctx context.Context, err error) {
	s.NoteIfClosedByDriverLocked(err)
	s.releaseHazards++

	hasExpired := s.noteLossLocked(ctx)
	if hasExpired && s.timeoutErr == nil {
		s.timeoutErr = err
	} else if !hasExpired {
		s.noteAfterTimeoutLocked(err)
	}

	// Keep the original error, which explains this one.
	if s.isFollowUpErrorLocked(err) {
		return
	}

	isOwnCancellation := s.isOwnCancellationLocked(ctx, err)
	s.updateLastFailureLocked(err)
	if isOwnCancellation {
		s.isCanceledByHandler = true
		return
	}

	if ctx.Err() != nil || hasExpired && errors.Is(err, os.ErrDeadlineExceeded) {
		s.hasContextExpired = true
	}
	s.classifyLocked(err)
}

// noteAfterTimeoutLocked records err if an earlier timeout explains it. Each driver has its own error
// for the connection that it closed to cancel the statement, but none of them has a code.
func (s *Session) noteAfterTimeoutLocked(err error) {
	isTxLost := !hasErrorCode(err) || sqlstate.Of(err) == sqlstate.InFailedTransaction
	if s.timeoutErr != nil && isTxLost && !errors.Is(err, sql.ErrTxDone) && !fault.IsIncomplete(err) {
		s.afterTimeoutErr = err
	}
}

// noteLossLocked records that work with ctx has been lost, and reports whether ctx's deadline may be
// the reason. It goes by the clock, because bun's driver puts the deadline on its socket, which may
// time out just before ctx does.
func (s *Session) noteLossLocked(ctx context.Context) (hasExpired bool) {
	deadline, ok := ctx.Deadline()
	if !ok || time.Until(deadline) > 0 {
		return false
	}

	if !slices.ContainsFunc(s.costlyDeadlines, deadline.Equal) {
		s.costlyDeadlines = append(s.costlyDeadlines, deadline)
	}
	return true
}

// isOwnCancellationLocked reports whether a statement failed only because the handler canceled it.
// Call it before err is saved as the last failure.
func (s *Session) isOwnCancellationLocked(ctx context.Context, err error) bool {
	if !isCanceledWithCause(ctx) || s.Judge(err) == idempotency.FaultDatabase {
		return false
	}
	if s.isCanceledByHandler {
		return true
	}

	// An earlier error without a code may be a broken connection, and the very reason for the
	// cancellation.
	return s.lastFailure == nil || hasErrorCode(s.lastFailure)
}

func hasErrorCode(err error) bool {
	return sqlstate.Of(err) != "" || drivers.SQLiteCode(err) != 0
}

// isCanceledWithCause reports whether the handler canceled ctx and gave an error as the cause, as
// an errgroup does. A deadline doesn't count, since the database may be too slow to meet it.
// Neither does a cancellation without a more specific cause, which may be a hand-written timeout.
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
	//nolint:errorlint // A wrapped context error is another task's failure, so it counts as a cause.
	return cause != context.Canceled && cause != context.DeadlineExceeded
}

func (s *Session) updateLastFailureLocked(err error) {
	if drivers.PostgreSQLState(err) != "" {
		s.lastFailure = err
		s.isAborted = true
		return
	}

	// A call that never reaches the server, such as a deferred Rollback after Commit, must not
	// replace the error that aborted the transaction.
	if s.isAborted || errors.Is(err, sql.ErrTxDone) {
		return
	}
	s.lastFailure = err
}
