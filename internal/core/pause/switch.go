package pause

import (
	"context"
	"errors"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Switch follows the stored pause of one handler. It is safe for concurrent use.
type Switch struct {
	subscriberID string
	store        Store
	logger       watermill.LoggerAdapter

	phase   atomic.Pointer[phase]
	running atomic.Int64
	// isApplied reports whether a call of [Subscribe] obeys the switch.
	isApplied atomic.Bool
}

// phase is the time between two changes of a switch.
type phase struct {
	state state
	ctx   context.Context //nolint:containedctx // It ends with the phase.
	end   context.CancelFunc
}

type state uint8

const (
	// A handler waits while its state is unknown, because a restart during an outage must not end a pause.
	unknown state = iota
	paused
	active
)

type switchKey struct{}

// ErrPaused is what an observer learns of an event that stops between two attempts.
var ErrPaused = errors.New("the handler is paused")

// From returns the switch in a context of [Watcher.Obey], or nil. A nil Switch is never on, and counts nothing.
func From(ctx context.Context) *Switch {
	s, _ := ctx.Value(switchKey{}).(*Switch)
	return s
}

// IsOn reports whether the handler must begin no event.
func (s *Switch) IsOn() bool { return s != nil && s.phase.Load().state != active }

// Run counts an attempt as running until it returns.
func (s *Switch) Run(attempt func()) {
	if s != nil {
		s.running.Add(1)
		defer s.running.Add(-1)
	}
	attempt()
}

// AwaitResume lets an attempt of [Switch.Run] wait without counting as running. It reports false if ctx or the subscription ends first.
func (s *Switch) AwaitResume(ctx context.Context) bool {
	s.running.Add(-1)
	defer s.running.Add(1)
	return s.awaitActive(ctx) != nil
}

// begin ends the current phase.
func (s *Switch) begin(ctx context.Context, state state) *phase {
	next := &phase{state: state}
	next.ctx, next.end = context.WithCancel(ctx)
	if last := s.phase.Swap(next); last != nil {
		last.end()
	}
	return next
}

func (s *Switch) watch(ctx context.Context) {
	var mark event.Key
	for isLogged := false; ctx.Err() == nil; wait.Sleep(ctx, limits.PauseInterval) {
		err := s.check(ctx)
		if err == nil {
			mark = s.renew(ctx, mark)
		}
		// The events of an active handler report the trouble of the database.
		isNews := err != nil && s.IsOn() && ctx.Err() == nil
		if isNews && !isLogged {
			s.logger.Error("idempotency: cannot read whether the handler is paused, so it waits; check the database", err, nil)
		}
		isLogged = isNews
	}
}

func (s *Switch) check(ctx context.Context) error {
	is, err := isPaused(ctx, s.store, s.subscriberID)
	switch before := s.phase.Load().state; {
	case err != nil:
	case is && before != paused:
		s.begin(ctx, paused)
		s.logger.Info("idempotency: the handler is paused; to start it, run idempotency resume", nil)
	case !is && before != active:
		s.begin(ctx, active)
		if before == paused {
			s.logger.Info("idempotency: the handler is resumed", nil)
		}
	}
	return err
}

// renew replaces the instance's mark, or deletes it if no event runs any more. A person must not undo the handler's work before then,
// but cannot see its open transactions. The mark of an instance that has died stays, but counts only while it is new.
func (s *Switch) renew(ctx context.Context, old event.Key) (mark event.Key) {
	err := use(ctx, func(ctx context.Context) (err error) {
		if s.IsOn() && s.running.Load() > 0 {
			mark = newMark(s.subscriberID)
			err = s.store.Save(ctx, mark)
		}
		if err == nil && old != (event.Key{}) {
			err = s.store.Delete(ctx, old)
		}
		return err
	})
	// This is usual on SQLite, where the running event has the only write lock. The command waits for that lock instead.
	if err != nil && ctx.Err() == nil {
		s.logger.Info("idempotency: cannot note in the database whether events of a paused handler still run", watermill.LogFields{"err": err.Error()})
	}
	return mark
}

// awaitActive returns nil if ctx ends while the handler is paused.
func (s *Switch) awaitActive(ctx context.Context) *phase {
	for {
		current := s.phase.Load()
		if current.state == active {
			return current
		}
		select {
		case <-current.ctx.Done():
		case <-ctx.Done():
		}
		// A phase that has no successor has ended with the context of Obey.
		if s.phase.Load() == current {
			return nil
		}
	}
}
