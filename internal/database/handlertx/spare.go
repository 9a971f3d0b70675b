package handlertx

import "context"

// A spare is a savepoint that the server has and that no transaction of the handler uses. It saves a round trip at each end of an event.
// The store sets one together with the claim, and the handler's first transaction takes it. The handler's last transaction leaves one
// behind, and COMMIT releases it. No statement of the handler runs inside a spare, because [Event.ReleaseSpare] comes first.
//
// SAVEPOINT cannot go in a batch with the handler's statement instead. pgx prepares a batch before it executes any of it, so a
// statement that cannot be prepared would abort the whole event.

const savepointPrefix = "idempotency_"

// ExpectsBegin reports whether the handler began with a transaction in the subscriber's last event. If it does not do so again,
// a spare costs one round trip.
func (e *Event) ExpectsBegin() bool {
	_, ok := e.levels.earlyBeginners.Load(e.key.SubscriberID)
	return ok
}

// AddSpare returns a statement that the store must execute before the handler runs.
func (e *Event) AddSpare() string {
	name := savepointPrefix + "1"
	e.spare.Store(&name)
	return "savepoint " + name
}

// TakeSpare returns the statement that releases the spare, which the caller must execute. Without a spare, it returns "".
func (e *Event) TakeSpare() string {
	if name := e.spare.Swap(nil); name != nil {
		return "release savepoint " + *name
	}
	return ""
}

// ReleaseSpare prepares the transaction for a statement. While the handler runs, call it inside [Session.Do].
func (e *Event) ReleaseSpare(ctx context.Context) error {
	e.hasRun = true
	statement := e.TakeSpare()
	if statement == "" {
		return nil
	}
	// The event must go on if the context of the next statement has ended already. Otherwise, its time limit covers RELEASE.
	if ctx.Err() != nil {
		ctx = context.WithoutCancel(ctx)
	}
	err := e.conn.Control(ctx, statement)
	if err != nil {
		e.broken, e.goneBecause = errGone, err
	}
	return err
}

// useSpare reports whether a transaction that begins now has its savepoint already. A batch has inserted further claims since the
// spare was set, and a rollback to it would undo them.
func (e *Event) useSpare() bool {
	if e.hasRun || e.isBypassed.Load() || len(e.Others) > 0 {
		return false
	}
	e.hasRun, e.hasBegunEarly = true, true
	return e.spare.Swap(nil) != nil
}

// becomeSpare reports whether RELEASE can wait. It cannot if it might fail, because the repository needs that error from Commit.
func (s *Savepoint) becomeSpare() bool {
	e := s.event
	if e.hazards != s.hazards || e.mayHaveEnded.Load() || e.isBypassed.Load() || len(s.later()) > 0 || !e.conn.MayDelayRelease() {
		return false
	}
	// The spare of an inner transaction ends with this one.
	e.spare.Store(&s.name)
	return true
}

// noteBeginning gives [Event.ExpectsBegin] its next answer.
func (e *Event) noteBeginning() {
	switch isExpected := e.ExpectsBegin(); {
	case e.hasBegunEarly && !isExpected:
		e.levels.earlyBeginners.Store(e.key.SubscriberID, true)
	case !e.hasBegunEarly && isExpected:
		e.levels.earlyBeginners.Delete(e.key.SubscriberID)
	}
}
