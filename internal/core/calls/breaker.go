package calls

import (
	"errors"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

var errBackingOff = errors.New("not made yet, because several calls in a row got no answer; check the other service")

// breakers hold back new calls to a service that leaves one after another uncertain, because a person has to settle each.
type breakers struct {
	mu sync.Mutex
	// failing has each name with an uncertain call since its last answer.
	failing map[string]*breaker
}

type breaker struct {
	uncertain int
	// backoff is the length of the last wait, or 0 before the first.
	backoff time.Duration
	until   time.Time
	// probe is the only call that may be made after a backoff.
	probe *Pending
}

// admit returns an error with the mark [fault.ErrUnavailable] if the call has to wait.
func (bs *breakers) admit(call *Pending) error {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	b := bs.failing[call.Name]
	if b == nil || b.backoff == 0 || b.probe == call {
		return nil
	}
	if wait := time.Until(b.until); wait > 0 || b.probe != nil {
		return fault.Unavailable(errBackingOff, wait)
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
	// Calls that were under way when the backoff began do not lengthen it.
	if b.uncertain++; b.uncertain == limits.UncertainBeforeBackoff || isProbe {
		b.backoff = min(max(2*b.backoff, limits.FirstCallBackoff), limits.LongestCallBackoff)
		b.until = time.Now().Add(max(b.backoff, fault.RetryAfter(err)))
	}
}
