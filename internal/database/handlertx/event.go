package handlertx

import (
	"context"
	"database/sql"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
)

// Conn is the connection that an event's transaction runs on. Each store implements it for its
// driver.
type Conn interface {
	// Control executes transaction control statements, such as SAVEPOINT. The statements take no
	// arguments, and are separated by a semicolon at the end of a line.
	Control(ctx context.Context, statements string) error

	// IsGone reports whether the transaction has ended on the server, in which case the next
	// statement would autocommit. On PostgreSQL, where a failed statement leaves the transaction
	// open, a store may always return false.
	IsGone(ctx context.Context) bool

	// Record returns the event's claim as this connection sees it, or nil if there is none.
	Record(ctx context.Context) (*idempotency.Record, error)

	// ClaimedAt returns the timestamp of the claim that this attempt inserted.
	ClaimedAt() time.Time

	// MayDelayRelease reports whether delaying RELEASE SAVEPOINT would save a round trip, and the
	// store knows of no reason for the statement to fail.
	MayDelayRelease() bool
}

// Event tracks the transaction of one attempt to process an event. A store creates it with
// [Levels.NewEvent], and passes the handler's calls to [Event.Run] and [Event.Begin]. Once the
// handler has returned, the store calls [Session.End], followed by [Event.BeforeCommit] if it's
// going to commit, or [Event.Withdraw] if it has rolled back.
//
// While the handler is running, the session's mutex guards the fields that aren't atomic. Unless
// they say otherwise, the unexported methods of Event and [Savepoint] must therefore be called
// inside [Session.Do] or after [Session.End].
type Event struct {
	*Session

	// Level is the isolation level at which the store must begin the transaction.
	// [sql.LevelDefault] means the pool's level.
	Level sql.IsolationLevel

	// HasSetAutocommit is set if the handler changed the autocommit setting. The store must then
	// discard the connection rather than return it to the pool.
	HasSetAutocommit bool

	// Others holds every claim but the first if the transaction belongs to a batch.
	Others []idempotency.Claim

	key    idempotency.Key
	conn   Conn
	levels *Levels
	logger watermill.LoggerAdapter

	// handler is taken from the first call that's made with a handler's context, and is nil until
	// then.
	handler *handlerctx.Context

	// isLevelGuessed is set if the [Guesser] chose Level, because the user didn't configure one.
	isLevelGuessed bool
	snapshot       snapshot

	// hasSent is set once the handler has tried to run a statement, and hasWritten once it has
	// tried to write. Statements count even if they fail.
	hasSent    atomic.Bool
	hasWritten atomic.Bool

	// mayHaveEnded is set if the handler may have ended the transaction itself, which could have
	// committed the claim. hasEnded is set once MySQL has confirmed that the transaction is over.
	mayHaveEnded atomic.Bool
	hasEnded     bool

	// isBypassed and isExposed are set by [Event.AllowBypass] and [Event.Expose], respectively.
	isBypassed atomic.Bool
	isExposed  atomic.Bool

	// savepointsBegun counts the handler's savepoints, and openSavepoints lists those that haven't
	// ended, oldest first.
	savepointsBegun int
	openSavepoints  []*Savepoint

	// writes lists the source of each write that was made while a savepoint was open.
	writes []Source

	// spareSavepoint is the name of the current spare savepoint (see spare.go), or nil.
	spareSavepoint atomic.Pointer[string]

	// isUsed is set once the handler has used the transaction, and startedWithBegin if that first
	// use was a call to Begin.
	isUsed           bool
	startedWithBegin bool

	// fatalErr is set once the transaction must not commit. The handler's later calls fail with it.
	fatalErr error

	// firstRefusal is the first error that the handler wouldn't have gotten from a pool.
	firstRefusal error

	// isInterrupted is set if the cancellation of the handler's context cut off some of its work.
	isInterrupted bool

	// hasUndoneCommitted is set if rolling back a savepoint also undid a committed one inside it,
	// whose writes a pool would have kept.
	hasUndoneCommitted bool
}

// NewEvent returns the Event for a transaction that's about to begin on conn, and chooses its
// isolation level.
func (l *Levels) NewEvent(key idempotency.Key, s *Session, conn Conn, logger watermill.LoggerAdapter) *Event {
	e := &Event{
		Session: s,
		Level:   l.configuredLevel(key.SubscriberID),
		key:     key,
		conn:    conn,
		levels:  l,
		logger:  logger,
	}
	if e.Level == sql.LevelDefault {
		e.Level = l.guess(key)
		e.isLevelGuessed = true
	}
	return e
}

// Writes tells the middleware whether the handler has used the transaction, and whether it has
// written in it.
func (e *Event) Writes() event.Writes {
	switch {
	case e.hasWritten.Load():
		return event.HasWritten
	case e.hasSent.Load() || e.isBypassed.Load():
		return event.NoKnownWrite
	default:
		return event.NoStatement
	}
}

// AllowBypass prepares the transaction for statements that don't go through [Event.Run]. Such
// statements could end up inside a spare savepoint, so it releases the current one and prevents new
// ones. It's safe for concurrent use.
func (e *Event) AllowBypass() {
	e.isBypassed.Store(true)

	// There's never a spare savepoint while a statement is running, so this check also keeps a
	// statement's callbacks from deadlocking on the session's mutex.
	if e.spareSavepoint.Load() == nil {
		return
	}

	// The error can be ignored, because a failed release keeps the event from committing.
	ctx := context.Background()
	_ = e.Do(ctx, func() error { return e.ReleaseSpareSavepoint(ctx) })
}

// Expose records that the handler has taken the driver's connection. It's like [Event.AllowBypass],
// but also assumes that the handler uses the connection to write or to end the transaction. It's
// safe for concurrent use.
func (e *Event) Expose() {
	e.isExposed.Store(true)
	e.mayHaveEnded.Store(true)
	e.AllowBypass()
}

// guard acquires the session's mutex and runs one of the handler's calls, unless the transaction
// can no longer commit.
func (e *Event) guard(ctx context.Context, from Source, call func() error) error {
	return e.Do(ctx, func() error {
		if e.handler == nil {
			e.handler = handlerctx.From(ctx)
		}

		e.undoCanceledSavepoints(ctx)
		if e.fatalErr != nil {
			return e.fatalErr
		}

		if err := call(); err != nil {
			e.noteLostWork(ctx, from, err)
			return err
		}
		return nil
	})
}

// abandon gives up on the transaction because of cause. Later calls fail with errRolledBack, which
// has neither the code nor the text of cause, or a repository that retries on that error would loop
// forever.
func (e *Event) abandon(cause error) {
	e.fatalErr = errRolledBack
	e.rollbackCause = cause
}

// isOwnClaim reports whether record is the claim that this attempt inserted.
func (e *Event) isOwnClaim(record *idempotency.Record) bool {
	return record != nil && record.ClaimedAt.Equal(e.conn.ClaimedAt())
}
