package idempotency

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/drivers"
)

// This file decides who is at fault for a failed attempt, and whether another attempt follows.

// The middleware finds these faults without the store.
const (
	// faultMessage means that the message can never succeed.
	faultMessage Fault = iota + 100
	// faultSetup means that no message can succeed until somebody changes the program or the database.
	faultSetup
	// faultService means that the handler needs a service that is down, see [Unavailable].
	faultService
)

// retryState is what a delivery remembers of its failed attempts.
type retryState struct {
	failedSince time.Time
	// retries counts only those after errors of the handler.
	retries   int
	deadlocks int
	streak    streak
}

// waitToRetry waits before another attempt and reports whether there is one.
func (d *delivery) waitToRetry(fault Fault, err error) bool {
	if d.failedSince.IsZero() {
		d.failedSince = time.Now()
	}
	reason := anotherSystem
	if fault == faultSetup {
		reason = correctSetup
	}
	first, n := firstPause, d.result.Attempt
	switch {
	case d.ctx.Err() != nil, isClosed(d.msg.Nacked()), fault == faultMessage:
		return false
	case fault == faultService, fault == FaultDatabase && retryAfter(err) > 0:
		return d.waitForService(err)
	case fault != FaultHandler:
		if d.result.IsDeadlock {
			d.deadlocks++
		}
		// MySQL notices a deadlock at once, so turns only pay there if an event collides again.
		if drivers.IsPostgreSQLDeadlock(err) || d.result.IsDeadlock && d.deadlocks > 1 {
			d.m.turns.left.Store(turnsAfterDeadlock)
		}
		if !d.hold(reason, d.failedSince, err) {
			return false
		}
	case d.retries == d.m.retries, errors.Is(err, ErrPermanent):
		return false
	default:
		d.retries++
		first, n = firstHandlerPause, d.retries
		d.m.logger.Info("idempotency: handler failed; retrying", d.fields().Add(watermill.LogFields{"err": err.Error()}))
	}
	if !pause(d.ctx, first, n) {
		return false
	}
	d.report(Retried, err)
	return true
}

// waitForService waits as long as err asks for, and then for the backoff. It reports whether the message may still be held.
func (d *delivery) waitForService(err error) bool {
	if !d.hold(aService, d.failedSince, err) {
		return false
	}
	// The wait may be long, so log and metrics show it from its start.
	wait := retryAfter(err)
	if wait >= noticeable {
		d.waitFor(aService, err)
	}
	d.report(Retried, err)
	return d.pauseWithinHold(wait, d.result.Attempt)
}

// pauseWithinHold sleeps for wait and then for the nth backoff. It reports whether the message may still be held.
func (d *delivery) pauseWithinHold(wait time.Duration, n int) bool {
	left := d.m.maxHold - time.Since(d.failedSince)
	return sleep(d.ctx, min(wait, left)) && wait < left && pause(d.ctx, firstHandlerPause, n)
}

// hold reports whether the message may wait any longer, see [WithMaxHold]. A wrong setup is logged at once.
func (d *delivery) hold(reason stallReason, since time.Time, err error) bool {
	held := time.Since(since)
	if held >= d.m.maxHold {
		return false
	}
	if held >= noticeable || reason == correctSetup {
		d.waitFor(reason, err)
	}
	return true
}

// blame turns the fault that an attempt reported into the one that decides about a retry. It never returns [FaultUnclear].
func (d *delivery) blame(fault Fault, err error) Fault {
	switch {
	case isRefusal(err):
		return faultMessage
	case errors.Is(err, ErrSetup), errors.Is(err, ErrNoTx):
		return faultSetup
	case errors.Is(err, errSharedName):
		return faultService
	case fault == FaultDatabase:
		// After a lost connection the series goes on, because claims fail while the server still runs the last statement.
		if d.streak.losses+d.streak.abandoned == 0 {
			d.streak = streak{}
		}
		return fault
	case isUnavailable(err):
		d.streak = streak{}
		return faultService
	// A rollback caused by an inner Retry counts as unclear, so it uses up no retry.
	case fault != FaultUnclear && !errors.Is(err, errRepeated):
		return fault
	}
	if d.streak.since.IsZero() {
		d.streak.since = time.Now()
	}
	if time.Since(d.streak.since) > maxUnclear {
		return FaultHandler
	}
	return FaultDatabase
}

var refusals = []error{ErrMissingKey, ErrInvalidKey, ErrShardKey, ErrConflict, ErrTooOld, ErrUnpublishable, ErrUncertain, errOtherRequest, errUnused, errNewKey, errHalfDone}

// isRefusal reports whether err says that the message can never succeed.
func isRefusal(err error) bool {
	for _, refusal := range refusals {
		if errors.Is(err, refusal) {
			return true
		}
	}
	return false
}

// judge returns who is at fault for a transaction that failed with err, and the error of the attempt.
func (d *delivery) judge(tx Tx, err error, isWitnessAlive func() bool) (Fault, error) {
	// After a COMMIT without an answer, only the next claim shows whether the attempt has failed.
	fault := FaultDatabase
	if d.inDoubt == nil {
		fault = tx.Fault(err)
	}
	session, ok := capability[SessionTx](tx)
	d.result.IsDeadlock = ok && session.HasDeadlocked()
	isLost := ok && session.IsLost()
	switch {
	case isLost && isWitnessAlive != nil && (!pause(d.ctx, witnessGrace, 1) || !isWitnessAlive()):
		d.streak = streak{}
		return FaultDatabase, err
	case isLost && fault == FaultDatabase:
		return d.judgeLoss(err, isWitnessAlive != nil)
	case fault == FaultDatabase, d.streak.losses > 0:
		d.streak = streak{}
	}
	if isLost {
		d.streak.abandoned++
	}
	return fault, err
}

// judgeLoss blames the event once it has lost its connections for [maxUnclear] while a witness kept its own.
func (d *delivery) judgeLoss(err error, isWitnessed bool) (Fault, error) {
	if d.streak.losses == 0 {
		d.streak = streak{since: time.Now()}
	}
	d.streak.losses++
	if isWitnessed {
		d.streak.witnessed++
	}
	if !isWitnessed || d.streak.witnessed < minWitnessed || time.Since(d.streak.since) <= maxUnclear {
		return FaultDatabase, err
	}
	err = fmt.Errorf("%w: %w", errBreaksConnection, err)
	if d.inDoubt != nil {
		d.streak.verdict = err
		return FaultDatabase, err
	}
	return FaultHandler, err
}

// witness watches a second connection if the event keeps losing its own. Errors cannot distinguish an outage from an event that
// breaks its connection, but an outage breaks both.
func (d *delivery) witness(tx Tx) (isAlive func() bool, stop func()) {
	session, ok := capability[SessionTx](tx)
	if !ok || d.streak.losses+d.streak.abandoned < lossesBeforeWitness {
		return nil, func() {}
	}
	ctx, stop := context.WithCancel(d.ctx)
	if timeout := d.arrival.timeout; timeout > 0 {
		// The wait for a connection must not use up the handler's time.
		defer time.AfterFunc(timeout/10, stop).Stop()
	}
	return session.Witness(ctx), stop
}

// streak is a series of failures that either the event or the database may have caused. They are all unclear errors, or all lost
// connections.
type streak struct {
	// since is when the series began, moved forward by the time in which the database granted no claim.
	since time.Time
	// claimingSince is when the delivery began to ask for a claim that it has not got yet.
	claimingSince time.Time
	// losses counts lost connections, and witnessed those that a second connection survived.
	losses, witnessed int
	// abandoned counts unclear errors that ended the connection, as the timeout of a context does.
	abandoned int
	// verdict fails the event if the next claim shows that its COMMIT did not succeed.
	verdict error
}

// stopClock leaves out the wait for a claim, because an outage says nothing about the event.
func (s *streak) stopClock() {
	if !s.since.IsZero() && s.claimingSince.IsZero() {
		s.claimingSince = time.Now()
	}
}

// startClock lets the time count again, once the database has granted the claim.
func (s *streak) startClock() {
	if !s.claimingSince.IsZero() {
		s.since, s.claimingSince = s.since.Add(time.Since(s.claimingSince)), time.Time{}
	}
}
