package calls

import (
	"fmt"
	"slices"
	"sync"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

var errChangingKey = fault.Refusal(fault.ChangingKeyText +
	"; derive the operation key from the message rather than from a new row's ID, the clock or a random value, " +
	"and if the handler makes several calls, make them in a fixed order")

// series follows the calls of one event, and stops a handler whose operation key keeps changing.
// It's safe for concurrent use, because deliveries of one event can overlap.
//
// A correct handler needs all its calls together, whereas a changing key replaces the one before
// it. A new call is therefore safe once the handler has shown that it wants both that call and the
// latest one, in either of two ways:
//
//   - It asked for the new call before the latest one was made, and still does.
//   - It has asked for the latest call in or since the run in which the new call first appeared.
//
// A handler that makes its calls in a fixed order shows this on every run. One that ranges over a
// map doesn't, so a few calls are made without proof. After that, the handler is rerun without a
// call until it supplies the proof, or has had so many runs that it evidently never will.
type series struct {
	// mu guards all the other fields.
	mu sync.Mutex

	// run numbers the handler's runs across deliveries.
	run int

	// firstAsked has the first run that asked for each call.
	firstAsked map[ID]int

	// lastAsked has the latest run that asked for each call that was made, or may have been.
	lastAsked map[ID]int

	// latest is the call that was made last.
	latest ID

	// dropped lists the calls that another followed without proof, until they're asked for again.
	dropped []ID

	// rerunsLeft is how many more runs may end without a call, and fruitlessRuns counts those that
	// have since the latest call.
	rerunsLeft    int
	fruitlessRuns int

	// err is set once the key is taken to be changing, and refuses all new calls.
	err error
}

func newSeries() *series {
	return &series{
		firstAsked: make(map[ID]int),
		lastAsked:  make(map[ID]int),
		rerunsLeft: limits.MaxSuspectRuns,
	}
}

func (s *series) beginRun() {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.run++
}

// recordAsked notes that the handler still wants a call, if that call has been made.
func (s *series) recordAsked(id ID) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.wasMadeLocked(id) {
		s.lastAsked[id] = s.run
		s.dropped = slices.DeleteFunc(s.dropped, func(dropped ID) bool { return dropped == id })
	}
}

// admit reports whether a call may be made now. If it may not and there's no error, the handler has
// to run again first. lookalikes are the earlier calls with the same name and request.
func (s *series) admit(id ID, lookalikes []ID) (bool, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// The ledger decides whether a call may be repeated.
	if s.wasMadeLocked(id) {
		return true, nil
	}
	if s.err != nil {
		return false, s.err
	}

	if _, isKnown := s.firstAsked[id]; !isKnown {
		s.firstAsked[id] = s.run
	}
	if s.isPlausibleLocked(id, lookalikes) {
		return true, nil
	}

	s.fruitlessRuns++
	s.rerunsLeft--
	if s.rerunsLeft <= 0 {
		s.failLocked()
	}
	return false, s.err
}

// recordMade notes that a call was made, or may have been.
func (s *series) recordMade(id ID) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.wasMadeLocked(id) {
		return
	}
	if s.mayReplaceLocked(id, s.latest) {
		s.dropped = append(s.dropped, s.latest)
	}

	s.latest = id
	s.lastAsked[id] = s.run
	s.fruitlessRuns = 0
	s.rerunsLeft += limits.SuspectRunsPerCall
}

// fail refuses all new calls, and returns the error that says why.
func (s *series) fail() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.failLocked()
	return s.err
}

// reopen gives a failed series new reruns, but only the unproven calls that it had left. It does
// nothing unless the series has failed.
func (s *series) reopen() (hadFailed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.err == nil {
		return false
	}

	s.err = nil
	s.fruitlessRuns = 0
	s.rerunsLeft = limits.MaxSuspectRuns
	return true
}

func (s *series) failLocked() {
	suspects := slices.Concat(s.dropped, []ID{s.latest})
	s.err = fmt.Errorf("%w; check with the provider for calls that were already made, including %q",
		errChangingKey, suspects)
	s.firstAsked = make(map[ID]int)
}

func (s *series) isPlausibleLocked(id ID, lookalikes []ID) bool {
	// The same request under a new key is so likely to be a repeat that it always needs proof.
	for _, earlier := range lookalikes {
		if s.mayReplaceLocked(id, earlier) {
			return false
		}
	}

	if !s.mayReplaceLocked(id, s.latest) {
		return true
	}

	// The last call without proof is saved for a key that has appeared twice, which a counter or a
	// random value doesn't. It also waits for other keys to appear, since it becomes their proof.
	unprovenLeft := limits.MaxUnprovenCalls - len(s.dropped)
	if unprovenLeft == 1 {
		return s.firstAsked[id] < s.run && s.fruitlessRuns >= limits.RunsBeforeLastUnprovenCall
	}
	return unprovenLeft > 1
}

// mayReplaceLocked reports whether the handler stopped asking for earlier before id appeared.
func (s *series) mayReplaceLocked(id, earlier ID) bool {
	return s.wasMadeLocked(earlier) && s.lastAsked[earlier] < s.firstAsked[id]
}

func (s *series) wasMadeLocked(id ID) bool {
	_, wasMade := s.lastAsked[id]
	return wasMade
}
