package retry

import (
	"time"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// Step is the policy's decision about what follows a failed attempt.
type Step struct {
	Action Action

	// Fault says who the policy holds responsible. It's [fault.Unclear] only if the event is being
	// parked instead of held.
	Fault fault.Kind

	// WaitsFor is what the message is waiting for. It's empty unless the wait is worth logging.
	WaitsFor fault.Reason

	// TakeTurns makes the subscriber's next attempts run one at a time, to avoid another deadlock.
	TakeTurns bool

	// Wait applies if Action is [Again].
	Wait Wait
}

// Action is what happens to a message after a failure.
type Action uint8

const (
	// Again makes another attempt after the step's [Wait], unless the wait is canceled or reaches
	// the hold limit.
	Again Action = iota + 1

	// Park stores the event for later, so that the router can ack its message.
	Park

	// Fail returns the error to the outer middleware, so that a dead-letter queue takes the
	// message.
	Fail

	// Nack returns the message to the broker for redelivery.
	Nack

	// PassUp returns the error to the handler that called this one. That handler has a transaction
	// open, so its delivery should roll back and do the waiting.
	PassUp
)

// Wait is the delay before another attempt: first Requested, and then an exponential backoff.
type Wait struct {
	// Requested is the delay that the error asked for, capped at how much longer the message may be
	// held.
	Requested time.Duration

	// The backoff is BaseBackoff doubled Attempt-1 times, before any cap and jitter.
	BaseBackoff time.Duration
	Attempt     int

	// EndsHold means that no attempt follows after all, because Requested reaches the hold limit.
	EndsHold bool

	// MayBeLong means that logs and metrics should show the wait as soon as it starts.
	MayBeLong bool

	// UsesRetry means that the next attempt counts against [Policy.Retries].
	UsesRetry bool
}
