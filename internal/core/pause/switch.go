package pause

import (
	"context"
	"errors"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
)

// ErrPaused is the error that observers see when a pause stops an event between two attempts.
var ErrPaused = errors.New("the handler is paused")

// Switch is this instance's view of whether one handler is paused. It is safe for concurrent use.
type Switch struct {
	subscriberID string
	store        Store
	logger       watermill.LoggerAdapter

	phase atomic.Pointer[phase]

	// isEnforced reports whether a call to [Subscribe] has taken on the job of stopping messages.
	isEnforced atomic.Bool
}

// phase is a period during which a switch's state doesn't change. To wait for a change, wait for
// ctx, which is canceled when the next phase begins or the subscription ends.
type phase struct {
	state  state
	ctx    context.Context //nolint:containedctx // It ends with the phase.
	cancel context.CancelFunc
}

type state uint8

const (
	// stateUnknown lasts until the first successful poll. The handler waits as if it were paused,
	// because a restart during a database outage must not end a pause.
	stateUnknown state = iota

	statePaused
	stateActive
)

// switchKey finds the *[Switch] in a subscription's context. [Watcher.Watch] sets it, and
// [Subscribe] and packages inbound and parking read it through [From]. It can't be an argument,
// because it has to pass through Watermill's Subscriber interface.
type switchKey struct{}

// From returns the switch that [Watcher.Watch] put in ctx, or nil if there is none.
func From(ctx context.Context) *Switch {
	s, _ := ctx.Value(switchKey{}).(*Switch)
	return s
}

// IsPaused reports whether the handler must not start any events. A nil Switch is never paused.
func (s *Switch) IsPaused() bool {
	return s != nil && s.phase.Load().state != stateActive
}

// AwaitResume waits until the handler is resumed, and returns false if ctx or the subscription ends
// first.
func (s *Switch) AwaitResume(ctx context.Context) bool {
	_, ok := s.awaitActive(ctx)
	return ok
}

// awaitActive waits until the handler is active, and returns that phase. It returns false if ctx or
// the subscription ends first.
func (s *Switch) awaitActive(ctx context.Context) (*phase, bool) {
	for {
		current := s.phase.Load()
		if current.state == stateActive {
			return current, true
		}

		select {
		case <-current.ctx.Done():
		case <-ctx.Done():
		}

		// If no new phase has begun, we were woken because ctx or the subscription ended.
		if s.phase.Load() == current {
			return nil, false
		}
	}
}

// beginPhase changes the state and wakes everything that is waiting for the previous phase to end.
func (s *Switch) beginPhase(ctx context.Context, state state) *phase {
	next := &phase{state: state}
	next.ctx, next.cancel = context.WithCancel(ctx)

	previous := s.phase.Swap(next)
	if previous != nil {
		previous.cancel()
	}
	return next
}
