package handlertx

import "context"

// A spare savepoint is one that exists on the server but doesn't belong to any of the handler's
// transactions. If a handler wraps its work in a transaction, spare savepoints save a round trip at
// each end of the event:
//
//   - The store creates one along with the claim, and the handler's first Begin adopts it.
//   - The handler's last Commit leaves its savepoint behind, for the event's COMMIT to release.
//
// The handler's statements never run inside a spare savepoint, because each is preceded by
// [Event.ReleaseSpareSavepoint].
//
// Batching SAVEPOINT with the handler's first statement wouldn't work. pgx prepares a whole batch
// before executing any of it, so a statement that failed to prepare would abort the event's
// transaction before the savepoint existed.

// ExpectsBegin reports whether the store should create a spare savepoint, because the handler
// started by beginning a transaction in the subscriber's previous event. A wrong prediction costs
// one round trip.
func (e *Event) ExpectsBegin() bool {
	_, ok := e.levels.startsWithBegin.Load(e.key.SubscriberID)
	return ok
}

// AddSpareSavepoint registers a spare savepoint and returns the statement that creates it. The
// store must execute that statement before the handler runs.
func (e *Event) AddSpareSavepoint() string {
	// The name must match the one that Begin gives the handler's first savepoint.
	name := savepointPrefix + "1"
	e.spareSavepoint.Store(&name)
	return "savepoint " + name
}

// TakeSpareSavepoint unregisters the spare savepoint and returns the statement that releases it,
// for the caller to execute. It returns "" if there's no spare savepoint.
func (e *Event) TakeSpareSavepoint() string {
	name := e.spareSavepoint.Swap(nil)
	if name == nil {
		return ""
	}
	return "release savepoint " + *name
}

// ReleaseSpareSavepoint prepares the transaction for a statement by releasing the spare savepoint,
// if there is one. While the handler is running, call it only inside [Session.Do].
func (e *Event) ReleaseSpareSavepoint(ctx context.Context) error {
	e.isUsed = true

	release := e.TakeSpareSavepoint()
	if release == "" {
		return nil
	}

	// A context that's already done should fail only the upcoming statement, not the whole event. A
	// live context is kept so that its deadline applies to RELEASE too.
	if ctx.Err() != nil {
		ctx = context.WithoutCancel(ctx)
	}
	if err := e.conn.Control(ctx, release); err != nil {
		e.abandon(err)
		return err
	}
	return nil
}

// adoptSpareSavepoint tries to use the store's spare savepoint for a transaction that the handler
// is beginning, and reports whether it succeeded.
func (e *Event) adoptSpareSavepoint() bool {
	if e.isUsed || e.isBypassed.Load() {
		return false
	}

	// A batch inserts its other claims after the spare savepoint, so a rollback would undo them.
	if len(e.Others) > 0 {
		return false
	}

	e.isUsed = true
	e.startedWithBegin = true
	name := e.spareSavepoint.Swap(nil)
	return name != nil
}

// canDelayRelease reports whether s can be left behind as a spare savepoint. It can't if RELEASE
// might fail, because the handler needs to get that error from Commit.
func (s *Savepoint) canDelayRelease() bool {
	e := s.event
	mightFail := e.releaseHazards != s.hazardsAtBegin || e.mayHaveEnded.Load() || e.isBypassed.Load()
	return !mightFail && len(s.laterSavepoints()) == 0 && e.conn.MayDelayRelease()
}

// updateExpectsBegin sets what [Event.ExpectsBegin] predicts for the subscriber's next event.
func (e *Event) updateExpectsBegin() {
	if e.startedWithBegin == e.ExpectsBegin() {
		return
	}

	if e.startedWithBegin {
		e.levels.startsWithBegin.Store(e.key.SubscriberID, true)
	} else {
		e.levels.startsWithBegin.Delete(e.key.SubscriberID)
	}
}
