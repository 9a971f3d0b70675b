// Package handlertx guards the transaction of an event while its handler uses it. A [Session] remembers the errors of statements. An
// [Event] adds savepoints, so that code that was written for a pool can run in it; see docs/limits.md#storedb.
package handlertx

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// Conn is the connection of an event's transaction.
type Conn interface {
	// Control executes statements without arguments. A semicolon at the end of a line separates them.
	Control(ctx context.Context, statements string) error
	// IsGone reports whether a failed statement has rolled back the transaction, so that the next one would commit by itself.
	IsGone(ctx context.Context) bool
	// Record returns the record of the event as the connection sees it, or nil.
	Record(ctx context.Context) (*idempotency.Record, error)
	// ClaimedAt returns the time that the record of this attempt has.
	ClaimedAt() time.Time
	// MayDelayRelease reports whether RELEASE takes a round trip and would succeed, unless [Event] has seen a hazard.
	MayDelayRelease() bool
}

// Event is the transaction of one attempt. The mutex of its session guards it.
type Event struct {
	*Session
	// Level is the level at which the store must begin the transaction. The default level stands for the pool's.
	Level sql.IsolationLevel
	// HasSetAutocommit says that the connection must not return to the pool.
	HasSetAutocommit bool
	// Others has the further claims that the transaction of a batch holds.
	Others []idempotency.Claim

	levels *Levels
	key    idempotency.Key
	conn   Conn
	logger watermill.LoggerAdapter
	// isGuessed says that the subscriber has no named level.
	isGuessed bool
	snapshot  snapshot

	// mayHaveEnded says that the handler may have committed the claim, and hasEnded that MySQL has confirmed it.
	mayHaveEnded atomic.Bool
	hasEnded     bool
	isExposed    atomic.Bool

	// spare is the name of a savepoint that nobody uses, or nil.
	spare atomic.Pointer[string]
	// isBypassed says that the handler has the driver's connection.
	isBypassed atomic.Bool
	// hasRun says that the handler has used the transaction, and hasBegunEarly that its first call was Begin.
	hasRun, hasBegunEarly bool
	// hasSent and hasWritten describe the statements of the handler, whether they have succeeded or not.
	hasSent, hasWritten atomic.Bool

	begun int
	open  []*Savepoint
	// writes has the source of each write that was made while a savepoint was open.
	writes []Source
	// hasDropped says that a rollback has undone an inner transaction that the pool would have kept.
	hasDropped bool
	// broken keeps the handler from going on, and the event from committing.
	broken error

	// refused is the first error that a pool would not have returned.
	refused error
	// isInterrupted says that the end of the message's context has cut off work of the handler.
	isInterrupted bool
	// handler is nil until a call has had a handler's context.
	handler *handlerctx.Context
}

// Source says which handle a handler has used for a statement.
type Source struct {
	// Savepoint is nil outside of a repository's transaction.
	Savepoint *Savepoint
	// IsDirect says that the handler uses the event's transaction itself, and so knows that all savepoints cover the statement.
	IsDirect bool
}

type besideKey struct{}

// Beside returns a context whose direct statements count as those of a pool. A savepoint then never undoes them in silence.
func Beside(ctx context.Context) context.Context { return context.WithValue(ctx, besideKey{}, true) }

type joinedKey struct{}

// WatchJoining returns a context for statements on a transaction of the user, which may be a savepoint. hasJoined reports whether one
// of them has reached the transaction of an event.
func WatchJoining(ctx context.Context) (_ context.Context, hasJoined func() bool) {
	joined := new(atomic.Bool)
	return context.WithValue(ctx, joinedKey{}, joined), joined.Load
}

var errGone = errors.New("a failed statement has rolled back the transaction; return its error")

// Run runs a statement of the handler. execute reports whether it found or changed no row, which only matters on MySQL.
func (e *Event) Run(ctx context.Context, from Source, text string, args []any, execute func() (isEmpty bool, err error)) error {
	if joined, ok := ctx.Value(joinedKey{}).(*atomic.Bool); ok {
		joined.Store(true)
	}
	err := e.do(ctx, from, func() error {
		effects := e.levels.Syntax.Effects(text)
		e.hasSent.Store(true)
		e.hasWritten.CompareAndSwap(false, effects.Writes)
		effects.MayRead = effects.MayRead || e.hasSnapshot() && e.levels.hidesRead(text)
		if err := e.ReleaseSpare(ctx); err != nil {
			return err
		}
		if err := e.admit(ctx, from.Savepoint, effects); err != nil {
			return err
		}
		e.mayHaveEnded.CompareAndSwap(false, effects.MayEnd)
		e.HasSetAutocommit = e.HasSetAutocommit || effects.SetsAutocommit
		// A statement about a savepoint may end ours, and lib/pq reports the errors of COPY only at its end.
		if len(effects.Savepoints) > 0 || effects.Verb == "copy" {
			e.hazards++
		}

		isEmpty, err := execute()
		err = sqlstate.Explain(err)
		if err == nil {
			// The connection has survived any earlier cancellation, so that can't explain a later loss.
			e.isCanceledByHandler = false
		}
		if effects.NeedsNoTx {
			e.refused = cmp.Or(e.refused, err)
		}

		// A single statement that fails leaves nothing behind.
		if len(e.open) > 0 && (err == nil || effects.Verb == "" || effects.MayEnd) {
			if effects.MayWrite {
				from.IsDirect = from.IsDirect && ctx.Value(besideKey{}) == nil
				e.writes = append(e.writes, from)
			}
			if from.Savepoint != nil {
				from.Savepoint.follow(effects.Savepoints)
			}
		}
		if in := from.Savepoint; in != nil && err == nil && !effects.MayWrite {
			in.hasRead, in.hasCalled = true, in.hasCalled || effects.MayCall
		}
		switch {
		case err != nil && (e.wouldRecur(err) || e.conn.IsGone(ctx)):
			// Later calls get neither the code nor the text of err, or a repository that retries after it would never stop.
			e.broken, e.goneBecause = errGone, err
		case effects.MayEnd && e.hasLostClaim(ctx):
			e.broken = ErrEnded
		case e.hasSnapshot() && e.snapshot.hidesRow(effects, text, args, isEmpty, err):
			return e.restartAt(sql.LevelSerializable)
		}
		return err
	})
	e.noteLate(ctx, err)
	return err
}

// Writes says how far the handler has used the transaction. The middleware calls it.
func (e *Event) Writes() event.Writes {
	switch {
	case e.hasWritten.Load():
		return event.HasWritten
	case e.hasSent.Load() || e.isBypassed.Load():
		return event.NoKnownWrite
	}
	return event.NoStatement
}

// wouldRecur reports whether a try in a new savepoint of PostgreSQL would meet err again, because the transaction keeps its snapshot
// and its earlier locks. A deadlock counts from the second one, because the first may concern only locks of the savepoint.
func (e *Event) wouldRecur(err error) bool {
	return !e.IsReadCommitted() && drivers.PostgreSQLState(err) == sqlstate.SerializationFailure || e.hasDeadlocked && drivers.IsPostgreSQLDeadlock(err)
}

// IsReadCommitted reports whether each statement of the transaction sees what others have committed before it.
func (e *Event) IsReadCommitted() bool {
	return cmp.Or(e.Level, e.levels.Default) <= sql.LevelReadCommitted
}

// Expose notes that the handler keeps the driver's connection, on which it may do anything. It is safe for concurrent use.
func (e *Event) Expose() {
	e.isExposed.Store(true)
	e.mayHaveEnded.Store(true)
	e.EndSpares()
}

// EndSpares prepares the transaction for statements that go around [Event.Run]. It is safe for concurrent use.
func (e *Event) EndSpares() {
	e.isBypassed.Store(true)
	// A running statement has no spare, so its callbacks never wait for the mutex here.
	if e.spare.Load() != nil {
		// After an error, the event cannot commit.
		_ = e.Do(context.Background(), func() error { return e.ReleaseSpare(context.Background()) })
	}
}

// do runs a call of the handler, unless the transaction can no longer commit.
func (e *Event) do(ctx context.Context, from Source, call func() error) error {
	return e.Do(ctx, func() error {
		if e.handler == nil {
			e.handler = handlerctx.From(ctx)
		}
		if err := e.undoCancelled(ctx); err != nil {
			return err
		}
		err := call()
		if err != nil {
			e.noteError(ctx, from, err)
		}
		return err
	})
}

// admit returns an error for a statement that must not run.
func (e *Event) admit(ctx context.Context, in *Savepoint, effects sqltext.Effects) error {
	switch {
	case in != nil && in.err != nil:
		return in.err
	case in != nil && effects.MayWrite && in.isRacing():
		e.broken = errOverlap
		return e.broken
	case effects.Commits != "":
		return refusal{fmt.Errorf("%s commits the transaction on MySQL; execute it outside of handlers", effects.Commits)}
	case e.hasSnapshot() && effects.MayRead && !e.snapshot.use(in):
		return e.restartAt(sql.LevelSerializable)
	case in != nil && in.options.ReadOnly && effects.MayWrite && e.levels.Syntax == sqltext.PostgreSQL:
		// The setting comes this late because it would also refuse writes beside the savepoint.
		return e.conn.Control(ctx, "set transaction read only")
	}
	return nil
}

// hasLostClaim reports whether the handler has rolled back. Its later writes would commit without a claim, in each attempt.
func (e *Event) hasLostClaim(ctx context.Context) bool {
	if e.levels.Syntax == sqltext.MySQL {
		// Inside a Serializable transaction, reading the record would lock gaps.
		if !e.conn.IsGone(ctx) {
			return false
		}
		e.hasEnded = true
	}
	record, err := e.conn.Record(ctx)
	return err == nil && !e.owns(record)
}

func (e *Event) owns(record *idempotency.Record) bool {
	return record != nil && record.ClaimedAt.Equal(e.conn.ClaimedAt())
}

// Settle returns an error if the transaction must not commit. Stores call it after [Session.End].
func (e *Event) Settle(ctx context.Context) error {
	if err := e.Restarted(); err != nil {
		return err
	}
	if err := e.undoCancelled(ctx); err != nil {
		return err
	}
	if e.isInterrupted {
		return errInterrupted
	}
	for _, s := range e.open {
		if slices.Contains(e.writes[s.since:], Source{Savepoint: s}) {
			return errForgotten
		}
	}
	if e.isRaised() && e.begun == 0 && !e.mayHaveEnded.Load() {
		// This handler may rely on the pool's level, although an earlier event of the subscriber needed another.
		if err := e.adapt(e.levels.Default); err != nil {
			return err
		}
	}
	e.noteBeginning()
	// The handler has succeeded, so a claim that it has committed must stay.
	e.mayHaveEnded.Store(false)
	e.logMistakes(ctx)
	return nil
}

// Withdraw deletes the claim if a handler has committed it and then failed. Otherwise, the event would count as processed.
// The error then wraps [idempotency.ErrTxEnded]. Stores call it once the connection is back in the pool.
func (e *Event) Withdraw(ctx context.Context, store idempotency.Operator) error {
	if !e.mayHaveEnded.Swap(false) {
		return nil
	}
	record, err := store.Lookup(ctx, e.key)
	if err != nil || !e.owns(record) {
		return err
	}
	_, err = store.Forget(ctx, e.key)
	for _, other := range e.Others {
		if err == nil {
			// One time limit would not last for all claims of a large batch.
			each, cancel := wait.Detached(ctx)
			_, err = store.Forget(each, other.Key)
			cancel()
		}
	}
	if err != nil {
		return fmt.Errorf("%w: the event counts as processed; delete its claim with Forget before a replay: %w", idempotency.ErrTxEnded, err)
	}
	return fmt.Errorf("%w: a replay repeats what the handler wrote before its commit", idempotency.ErrTxEnded)
}
