// Package retry decides who is at fault for a failed attempt, and what follows. It has no clock, context, logger or store, so it
// cannot act, and its tests are tables.
package retry

import (
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// Policy has the options that bound a delivery.
type Policy struct {
	Retries int
	MaxHold time.Duration
}

// History is what a delivery remembers of its failed attempts. Only this package can read or change it.
type History struct {
	failedSince time.Time
	// retries counts only those after errors of the handler.
	retries          int
	deadlocks        int
	streak           streak
	hasHiddenRefusal bool
}

// Failure describes a failed attempt.
type Failure struct {
	Fault      fault.Kind
	Err        error
	Attempt    int
	Took       time.Duration
	IsDeadlock bool
	// IsSlowDeadlock reports whether the database took long to notice the deadlock, as PostgreSQL does.
	IsSlowDeadlock bool
}

// Situation describes the message at the moment of a decision.
type Situation struct {
	// IsOver reports whether the delivery's context has ended, and IsRecalled whether the broker has ended it.
	IsOver, IsRecalled bool
	IsNacked           bool
	// IsNested reports whether a running handler has called this one.
	IsNested               bool
	CanPark, IsParkedRetry bool
	// HasUnsavedResult reports whether only this delivery knows the result of a call, or can learn that of its COMMIT.
	HasUnsavedResult bool
	// SpentRetries counts the retries that earlier deliveries of the event have used up.
	SpentRetries int
}

// Action is what happens to a message after a failure.
type Action uint8

const (
	// Again means another attempt, after the wait of the [Step].
	Again Action = iota + 1
	// Park stores the event, so that the router can ack it.
	Park
	// Fail gives the error to outer middleware, so that a dead-letter queue takes the message.
	Fail
	// Return gives the message back to the broker.
	Return
	// PassUp gives the error to the handler that called this one. Its transaction is open, so its delivery does the waiting.
	PassUp
)

// Step is a decision.
type Step struct {
	Action Action
	// Fault is [fault.Unclear] only if the event is parked in place of a hold.
	Fault fault.Kind
	// WaitsFor is empty unless the wait deserves a log line.
	WaitsFor fault.Reason
	// TakeTurns makes the next attempts of the subscriber run one at a time.
	TakeTurns bool
	Wait      Wait
}

// Wait is the time before another attempt: Asked, and then the Nth backoff from First.
type Wait struct {
	Asked, First time.Duration
	N            int
	// EndsHold means that no attempt follows, because Asked uses up the longest hold.
	EndsHold bool
	// MayBeLong makes log and metrics show the wait from its start.
	MayBeLong bool
	// UsesRetry is true after an error of the handler.
	UsesRetry bool
}

// Next decides what follows a failed attempt.
func (p Policy) Next(h *History, f Failure, s Situation, now time.Time) Step {
	if h.failedSince.IsZero() {
		h.failedSince = now
	}
	kind, held := h.streak.blame(f.Fault, f.Err, now), now.Sub(h.failedSince)
	// Parking needs no proof that the event is at fault, because a healthy one succeeds in its next retry.
	isSuspect := s.CanPark && !s.HasUnsavedResult && kind == fault.Database && (f.Fault != fault.Database || h.NeedsWitness())
	if isSuspect {
		kind = fault.Handler
	}
	// The next attempt of a parked event only follows in place if that is quicker than the way through the table. A first deadlock is
	// an exception, because PostgreSQL takes a second to notice it.
	if s.IsParkedRetry && !s.HasUnsavedResult && (!f.IsDeadlock || h.deadlocks > 0) {
		p.MaxHold = min(p.MaxHold, limits.MaxParkedHold-f.Took)
	}
	step := Step{Action: GiveUp(kind, f.Err, s), Fault: kind}
	asked := fault.RetryAfter(f.Err)
	switch {
	case kind == fault.Service && step.Action == Park:
	case kind == fault.Service && s.IsNested:
		step.Action = PassUp
	case isSuspect && step.Action == Park:
		step.Fault = fault.Unclear
	case s.IsOver, s.IsNacked, kind == fault.Message:
	case kind == fault.Service, kind == fault.Database && asked > 0:
		if held < p.MaxHold {
			step.Action, step.Wait = Again, p.longWait(asked, held, f.Attempt)
			step.WaitsFor = ifNoticeable(fault.AService, max(held, asked))
		}
	case kind != fault.Handler:
		if f.IsDeadlock {
			h.deadlocks++
		}
		// MySQL notices a deadlock at once, so turns only pay there if an event collides again.
		step.TakeTurns = f.IsSlowDeadlock || f.IsDeadlock && h.deadlocks > 1
		if held < p.MaxHold {
			step.Action, step.Wait = Again, Wait{First: limits.FirstBackoff, N: f.Attempt}
			if step.WaitsFor = ifNoticeable(fault.AnotherSystem, held); kind == fault.Setup {
				step.WaitsFor = fault.CorrectSetup
			}
		}
	case p.hasRetry(h, f.Err, s):
		h.retries++
		h.hasHiddenRefusal = h.hasHiddenRefusal || fault.IsHiddenRefusal(f.Err)
		step.Action, step.Wait = Again, Wait{First: limits.FirstHandlerBackoff, N: h.retries, UsesRetry: true}
	}
	return step
}

// hasRetry reports whether an error of the handler gets another attempt in place.
func (p Policy) hasRetry(h *History, err error, s Situation) bool {
	isLeft := s.SpentRetries+h.retries < p.Retries
	switch {
	case errors.Is(err, fault.ErrPermanent):
		return false
	// No later retry follows, so a lost race needs at least one now.
	case fault.IsHiddenRefusal(err):
		return isLeft || !h.hasHiddenRefusal
	}
	// The table has the schedule of a parked event.
	return isLeft && !s.IsParkedRetry
}

// GiveUp decides where a message goes when no attempt follows in place.
func GiveUp(kind fault.Kind, err error, s Situation) Action {
	isFinal := (!s.IsNacked || errors.Is(err, fault.ErrHalfDone)) && (kind == fault.Message || kind == fault.Handler && !s.IsRecalled)
	// After its longest hold, a retry has no broker to go back to.
	mayWait := !s.IsNacked && (kind == fault.Service || s.IsParkedRetry && !s.IsOver)
	switch {
	case s.CanPark && (isFinal || mayWait):
		return Park
	case isFinal:
		return Fail
	}
	return Return
}

// NotParked decides what follows the nth failure to park an event that failed with cause.
func (p Policy) NotParked(h *History, cause error, isFull bool, n int, now time.Time) Step {
	step, held := Step{Action: Return}, now.Sub(h.failedSince)
	if held < p.MaxHold {
		step = Step{Action: Again, Wait: p.longWait(fault.RetryAfter(cause), held, n), WaitsFor: ifNoticeable(fault.AnotherSystem, held)}
	}
	if isFull {
		step.WaitsFor = fault.RoomToPark
	}
	return step
}

func (p Policy) longWait(asked, held time.Duration, n int) Wait {
	left := p.MaxHold - held
	return Wait{Asked: min(asked, left), EndsHold: asked >= left, First: limits.FirstHandlerBackoff, N: n, MayBeLong: true}
}

func ifNoticeable(reason fault.Reason, wait time.Duration) fault.Reason {
	if wait < limits.Noticeable {
		return ""
	}
	return reason
}
