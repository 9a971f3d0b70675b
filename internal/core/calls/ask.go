package calls

import (
	"errors"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// ErrPending ends a run of the handler that has asked for a new call.
var ErrPending = errors.New("return this error; the middleware makes the call and runs the handler again")

var (
	errSkipped        = errors.New("not made, because this attempt has already failed")
	errUnusedResponse = fault.Refusal(fault.UnusedAnswerText + "; record the call by hand, or undo it")
	errChangingKey    = fault.Refusal(fault.ChangingKeyText + "; take the operation key from the message")
)

// Ask returns the call's response if the delivery already has it. Otherwise, it returns an error
// that ends the handler's run, normally [ErrPending], so that the call can be made.
//
// rollbackCause is nil unless the run is already going to roll back.
func (c *Calls) Ask(call *Pending, rollbackCause error) ([]byte, error) {
	response, err := c.lookUpOrSchedule(call, rollbackCause)
	if err != nil {
		return nil, fault.WithCallID(call.ID, err)
	}
	return response, nil
}

// lookUpOrSchedule implements [Calls.Ask]. An earlier call that got no response is scheduled like a
// new one, and the ledger then decides whether it may be repeated.
func (c *Calls) lookUpOrSchedule(call *Pending, rollbackCause error) ([]byte, error) {
	made := c.made[call.ID]
	isSame := made != nil && isSameRequest(made.request, call.Request)
	if isSame {
		made.lastAskedRun = c.run
		if made.response != nil {
			return made.response, nil
		}
	}

	// Each run triggers at most one call. The next run will ask for this one again.
	if errors.Is(rollbackCause, ErrPending) {
		return nil, ErrPending
	}

	// An attempt that has already failed must not trigger a call.
	if rollbackCause != nil {
		return nil, errSkipped
	}

	if made != nil && !isSame {
		return nil, requestMismatchError(made.request, call)
	}

	if err := c.schedule(call); err != nil {
		return nil, err
	}
	return nil, ErrPending
}

// CheckAllUsed returns an error if a call was made but the run that is about to commit didn't ask
// for it.
func (c *Calls) CheckAllUsed() error {
	for id, made := range c.made {
		if made.lastAskedRun != c.run {
			return fault.WithCallID(id, errUnusedResponse)
		}
	}
	return nil
}

// schedule makes call the pending call, unless the handler may already have made it under another
// operation key. In that case, it only requests a rerun, or returns an error once the handler has
// run [limits.MaxSuspectRuns] times in total.
//
// A handler whose key is random or contains the time would repeat its call on every run. At first,
// that looks just like a handler that makes several identical calls in no fixed order. To tell the
// two apart, schedule has the handler run again without making the call: the second kind of handler
// soon asks for the old key again, whereas the first never does.
func (c *Calls) schedule(call *Pending) error {
	firstAskedRun, ok := c.suspectSince[call.ID]
	if !ok {
		firstAskedRun = c.run
	}

	if !c.hasUnusedEquivalent(call, firstAskedRun) {
		c.pending = call
		return nil
	}

	c.suspectSince[call.ID] = firstAskedRun
	if c.run >= limits.MaxSuspectRuns {
		return errChangingKey
	}

	c.isRerunRequested = true
	return nil
}

// hasUnusedEquivalent reports whether a call with the same name and request was made, and hasn't
// been asked for in sinceRun or any later run.
func (c *Calls) hasUnusedEquivalent(call *Pending, sinceRun int) bool {
	for id, made := range c.made {
		isUnused := made.lastAskedRun < sinceRun
		if isUnused && id.Name == call.Name && isSameRequest(made.request, call.Request) {
			return true
		}
	}
	return false
}
