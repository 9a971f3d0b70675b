package handlertx

import (
	"context"
	"sync"
	"sync/atomic"
)

// A spare savepoint is one that exists on the server but doesn't belong to any of the handler's
// transactions. If a handler wraps its work in a transaction, spare savepoints save a round trip at
// each end of the event:
//
//   - The store creates one along with the claim, and the handler's first Begin adopts it.
//   - The handler's last Commit leaves its savepoint behind, for the event's COMMIT to release.
//
// WithStatementRollback uses them in the same way, as if each statement were a transaction.
//
// The handler's statements never run inside a spare savepoint, because each is preceded by
// [EventTx.ReleaseSpareSavepoint].
//
// Batching SAVEPOINT with the handler's first statement wouldn't work. pgx prepares a whole batch
// before executing any of it, so a statement that failed to prepare would abort the event's
// transaction before the savepoint existed.

// firstSavepointName is the name of the only savepoint that the handler can adopt.
var firstSavepointName = savepointName(1)

// spareState tracks an event's spare savepoint, and whether the handler can adopt it.
type spareState struct {
	// name is nil if there's no spare savepoint. It's atomic because [EventTx.AllowBypass] reads it
	// without the session's mutex.
	name atomic.Pointer[string]

	// isTxUsed is set once the handler has used the transaction, and startedWithBegin if that first
	// use was a call to Begin. The session's mutex guards both.
	isTxUsed         bool
	startedWithBegin bool
}

// ExpectsBegin reports whether the store should create a spare savepoint, because the handler
// started by beginning a transaction in the subscriber's previous event. A wrong prediction costs
// one round trip.
func (e *EventTx) ExpectsBegin() bool {
	return e.levels.begins.predict(e.key.SubscriberID)
}

// AddSpareSavepoint registers a spare savepoint and returns the statement that creates it. The
// store must execute that statement before the handler runs.
func (e *EventTx) AddSpareSavepoint() string {
	name := firstSavepointName
	e.spare.name.Store(&name)
	return "savepoint " + name
}

// TakeSpareSavepoint unregisters the spare savepoint and returns the statement that releases it,
// for the caller to execute. It returns "" if there's no spare savepoint.
func (e *EventTx) TakeSpareSavepoint() string {
	name := e.spare.name.Swap(nil)
	if name == nil {
		return ""
	}
	return "release savepoint " + *name
}

// ReleaseSpareSavepoint prepares the transaction for a statement by releasing the spare savepoint,
// if there is one. It counts as a use of the transaction, so no later Begin adopts a spare
// savepoint. While the handler is running, call it only inside [Session.Do].
func (e *EventTx) ReleaseSpareSavepoint(ctx context.Context) error {
	e.spare.isTxUsed = true

	release := e.TakeSpareSavepoint()
	if release == "" {
		return nil
	}

	if err := e.conn.Control(controlContext(ctx), release); err != nil {
		e.abandonLocked(err)
		return err
	}
	return nil
}

// controlContext returns the context for a savepoint command that accompanies one of the handler's
// statements. A context that's already done should fail only that statement, not the whole event. A
// live context is kept so that its deadline applies to the command too.
func controlContext(ctx context.Context) context.Context {
	if ctx.Err() != nil {
		return context.WithoutCancel(ctx)
	}
	return ctx
}

// adoptSpareSavepointLocked tries to use the store's spare savepoint for a transaction that the
// handler is beginning, and reports whether it succeeded. It also records whether one would have
// been useful, for [EventTx.ExpectsBegin].
func (e *EventTx) adoptSpareSavepointLocked() bool {
	if e.spare.isTxUsed || e.usage.isBypassed.Load() {
		return false
	}

	// A batch inserts its other claims after the spare savepoint, so a rollback would undo them.
	if len(e.Others) > 0 {
		return false
	}

	e.spare.isTxUsed = true
	e.spare.startedWithBegin = true
	name := e.spare.name.Swap(nil)
	return name != nil
}

// canDelayReleaseLocked reports whether s can be left behind as a spare savepoint. It can't if
// RELEASE might fail, because the handler needs to get that error from Commit.
func (s *Savepoint) canDelayReleaseLocked() bool {
	e := s.event
	mightFail := e.releaseHazards != s.hazardsAtBegin || e.mayHaveEnded.Load() || e.usage.isBypassed.Load()
	return !mightFail && len(s.laterSavepointsLocked()) == 0 && e.conn.MayDelayRelease()
}

// beginPredictor predicts whether a subscriber's handler will start by beginning a transaction,
// based on its previous event. It's safe for concurrent use.
type beginPredictor struct {
	// startsWithBegin is a set of subscriber IDs.
	startsWithBegin sync.Map
}

func (p *beginPredictor) predict(subscriberID string) bool {
	_, ok := p.startsWithBegin.Load(subscriberID)
	return ok
}

func (p *beginPredictor) record(subscriberID string, startedWithBegin bool) {
	if startedWithBegin == p.predict(subscriberID) {
		return
	}

	if startedWithBegin {
		p.startsWithBegin.Store(subscriberID, true)
	} else {
		p.startsWithBegin.Delete(subscriberID)
	}
}
