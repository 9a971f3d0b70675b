package retry

import (
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// errBreaksConnection means that an event kept losing its connection while the database worked.
var errBreaksConnection = errors.New("the event loses its connection each time, while others stay open; check timeouts and size limits of the driver and the server")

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

// blame turns the fault that an attempt reported into the one that decides about a retry. It never returns [fault.Unclear].
func (s *streak) blame(kind fault.Kind, err error, now time.Time) fault.Kind {
	switch {
	case fault.IsRefusal(err):
		return fault.Message
	case errors.Is(err, fault.ErrSetup), errors.Is(err, fault.ErrNoTx):
		return fault.Setup
	case errors.Is(err, fault.ErrSharedName), errors.Is(err, fault.ErrCorrected):
		return fault.Service
	case kind == fault.Database:
		// After a lost connection the series goes on, because claims fail while the server still runs the last statement.
		if s.losses+s.abandoned == 0 {
			*s = streak{}
		}
		return kind
	case fault.IsUnavailable(err):
		*s = streak{}
		return fault.Service
	// A rollback caused by an inner Retry counts as unclear, so it uses up no retry.
	case kind != fault.Unclear && !errors.Is(err, fault.ErrRepeated):
		return kind
	}
	if s.since.IsZero() {
		s.since = now
	}
	if now.Sub(s.since) > limits.MaxUnclear {
		return fault.Handler
	}
	return fault.Database
}

// Session says what became of the connection of a failed transaction.
type Session struct {
	IsLost bool
	// IsWitnessed reports whether a second connection was watched, and IsWitnessLost whether that one was lost.
	IsWitnessed, IsWitnessLost bool
	// IsInDoubt reports whether COMMIT got no answer.
	IsInDoubt bool
}

// Judge returns who is at fault for a transaction that failed with err, and the error of the attempt.
func (h *History) Judge(kind fault.Kind, err error, session Session, now time.Time) (fault.Kind, error) {
	switch {
	case session.IsLost && session.IsWitnessLost:
		h.streak = streak{}
		return fault.Database, err
	case session.IsLost && kind == fault.Database:
		return h.streak.judgeLoss(err, session, now)
	case kind == fault.Database, h.streak.losses > 0:
		h.streak = streak{}
	}
	if session.IsLost {
		h.streak.abandoned++
	}
	return kind, err
}

// judgeLoss blames the event once it has lost its connections for [limits.MaxUnclear] while a witness kept its own.
func (s *streak) judgeLoss(err error, session Session, now time.Time) (fault.Kind, error) {
	if s.losses == 0 {
		*s = streak{since: now}
	}
	s.losses++
	if session.IsWitnessed {
		s.witnessed++
	}
	if !session.IsWitnessed || s.witnessed < limits.MinWitnessed || now.Sub(s.since) <= limits.MaxUnclear {
		return fault.Database, err
	}
	err = fmt.Errorf("%w: %w", errBreaksConnection, err)
	if session.IsInDoubt {
		s.verdict = err
		return fault.Database, err
	}
	return fault.Handler, err
}

// NeedsWitness reports whether the event keeps losing its connection.
func (h *History) NeedsWitness() bool {
	return h.streak.losses+h.streak.abandoned >= limits.LossesBeforeWitness
}

// Claiming leaves out the wait for a claim, because an outage says nothing about the event.
func (h *History) Claiming(now time.Time) {
	if s := &h.streak; !s.since.IsZero() && s.claimingSince.IsZero() {
		s.claimingSince = now
	}
}

// Claimed lets the time count again. The claim was free, so it returns the verdict that waited for a COMMIT in doubt, if any.
func (h *History) Claimed(now time.Time) (verdict error) {
	s := &h.streak
	if !s.claimingSince.IsZero() {
		s.since, s.claimingSince = s.since.Add(now.Sub(s.claimingSince)), time.Time{}
	}
	verdict, s.verdict = s.verdict, nil
	return verdict
}
