package idempotency

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
)

// savedErrors makes the [FailureLog] delete the errors of events that were processed after all, because they may quote personal data.
// Healthy events pay no query for that.
type savedErrors struct {
	// own has the keys whose errors this process has saved.
	own   sync.Map
	saves atomic.Int64
	// isSweepDue reports whether an event was processed whose error another process may have saved.
	isSweepDue atomic.Bool
}

func (s *savedErrors) add(key Key) {
	if s.saves.Add(1)%maxRedelivered == 0 {
		s.own.Clear()
	}
	s.own.Store(key, nil)
}

// deleteSavedError follows each processed event.
func (d *delivery) deleteSavedError() {
	s := &d.m.savedErrors
	s.isSweepDue.Store(true)
	// A nested handler must not wait for a connection that its caller holds.
	if s.saves.Load() == 0 || d.isNested() {
		return
	}
	if _, isOwn := s.own.LoadAndDelete(d.claim.Key); isOwn {
		d.m.sweepErrors(d.ctx, d.claim.EventID)
	}
}

// sweepErrors lists failures, which makes the store delete those of processed events. An empty eventID stands for all.
func (m *Middleware) sweepErrors(ctx context.Context, eventID string) {
	ctx, cancel := context.WithTimeout(ctx, cleanupTimeout)
	defer cancel()
	err := guard(func() error { _, err := m.failures.Failed(ctx, eventID, 1); return err })
	if err != nil && !errors.Is(err, errors.ErrUnsupported) {
		m.savedErrors.isSweepDue.Store(true)
		m.logger.Debug("idempotency: errors of processed events are still stored", watermill.LogFields{"err": err.Error()})
	}
}
