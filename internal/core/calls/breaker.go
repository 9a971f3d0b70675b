package calls

import (
	"errors"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

var errPaused = errors.New("not made yet, because several calls in a row got no answer; check the other service")

// breakers pause new calls to a service that leaves one after another uncertain, because a person has to settle each.
type breakers struct {
	mu sync.Mutex
	// failing has each name with an uncertain call since its last answer.
	failing map[string]*breaker
}

type breaker struct {
	uncertain int
	// pause is the length of the last pause, or 0 before the first.
	pause time.Duration
	until time.Time
	// probe is the only call that may be made after a pause.
	probe *Pending
}

// admit returns an error with the mark [fault.ErrUnavailable] if the call has to wait.
func (bs *breakers) admit(call *Pending) error {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	b := bs.failing[call.Name]
	if b == nil || b.pause == 0 || b.probe == call {
		return nil
	}
	if wait := time.Until(b.until); wait > 0 || b.probe != nil {
		return fault.Unavailable(errPaused, wait)
	}
	b.probe = call
	return nil
}

// note records what became of a call, even if it was not made.
func (bs *breakers) note(call *Pending, err error) {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	b := bs.failing[call.Name]
	isProbe := b != nil && b.probe == call
	if isProbe {
		b.probe = nil
	}
	if call.answer != nil {
		delete(bs.failing, call.Name)
	}
	// A permanent error says nothing about other calls.
	if !call.isUncertain || errors.Is(err, fault.ErrPermanent) {
		return
	}
	if bs.failing == nil {
		bs.failing = make(map[string]*breaker)
	}
	if b == nil {
		b = &breaker{}
		bs.failing[call.Name] = b
	}
	// Calls that were under way when the pause began do not lengthen it.
	if b.uncertain++; b.uncertain == limits.UncertainBeforePause || isProbe {
		b.pause = min(max(2*b.pause, limits.FirstCallPause), limits.LongestCallPause)
		b.until = time.Now().Add(max(b.pause, fault.RetryAfter(err)))
	}
}
