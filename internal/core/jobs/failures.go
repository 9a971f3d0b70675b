package jobs

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// FailureLog is what [Failures] needs of a store.
type FailureLog interface {
	Save(ctx context.Context, key event.Key, topic string, outcome event.Outcome, text string) error
	// Sweep deletes the errors of processed events. An empty eventID stands for all.
	Sweep(ctx context.Context, eventID string) error
}

// Failures saves the errors of events that are given up. It deletes those of events that were processed after all, because they may
// quote personal data. Healthy events pay no query for that.
type Failures struct {
	log    FailureLog
	logger watermill.LoggerAdapter
	// saving has one element for each failure that is being saved.
	saving chan struct{}
	// own has the keys whose errors this process has saved.
	own   sync.Map
	saves atomic.Int64
	// isSweepDue reports whether an event was processed whose error another process may have saved.
	isSweepDue atomic.Bool
}

// NewFailures returns the job, and starts nothing.
func NewFailures(log FailureLog, logger watermill.LoggerAdapter) *Failures {
	return &Failures{log: log, logger: logger, saving: make(chan struct{}, limits.MaxSaving)}
}

// Listen saves the error of an event that is given up, and deletes that of one that is processed.
func (f *Failures) Listen(ctx context.Context, r event.Result) {
	switch r.Outcome {
	case event.Processed, event.Duplicate:
		f.isSweepDue.Store(true)
		// A nested handler must not wait for a connection that its caller holds.
		if f.saves.Load() == 0 || r.IsNested {
			return
		}
		if _, isOwn := f.own.LoadAndDelete(r.Key); isOwn {
			f.sweep(ctx, r.EventID)
		}
	case event.Failed, event.Refused, event.Conflict:
		if !r.IsParked {
			f.save(context.WithoutCancel(ctx), r)
		}
	case event.Retried, event.Returned:
	}
}

// Run sweeps by the clock until ctx ends.
func (f *Failures) Run(ctx context.Context, _ iter.Seq[string]) {
	wait.Every(ctx, limits.LeftoversInterval, func() {
		if f.isSweepDue.Swap(false) {
			f.sweep(ctx, "")
		}
	})
}

const notSaved = "idempotency: operators cannot see why the event failed, because its error was not saved"

var errSlowSave = errors.New("the database is too slow; read the event's error in the log")

// save keeps the error of an event that is given up. On SQLite, that waits for the handlers of other events, so the dead
// letter goes ahead after a moment.
func (f *Failures) save(ctx context.Context, r event.Result) {
	// Databases refuse invalid IDs and characters.
	key, text := r.Key, strings.ReplaceAll(strings.ToValidUTF8(fault.Shorten(r.Err).Error(), "?"), "\x00", "?")
	if errors.Is(r.Err, fault.ErrInvalidKey) {
		key.EventID = ""
	}
	select {
	case f.saving <- struct{}{}:
	case <-time.After(limits.CleanupTimeout):
		f.logger.Error(notSaved, errSlowSave, r.Fields())
		return
	}
	if f.saves.Add(1)%limits.MaxRedelivered == 0 {
		f.own.Clear()
	}
	f.own.Store(key, nil)
	saved := make(chan struct{})
	go func() {
		defer func() { <-f.saving; close(saved) }()
		ctx, cancel := context.WithTimeout(ctx, limits.BackgroundTimeout)
		defer cancel()
		if err := fault.Guard(func() error { return f.log.Save(ctx, key, r.Topic, r.Outcome, text) }); err != nil {
			f.logger.Error(notSaved, err, r.Fields())
		}
	}()
	if !wait.ClosesWithin(saved, limits.SaveWait) && r.MayExit() {
		wait.ClosesWithin(saved, limits.LastSaveWait)
	}
}

// Flush waits for the saves that are under way.
func (f *Failures) Flush() error {
	ctx, cancel := context.WithTimeout(context.Background(), limits.LastSaveWait)
	defer cancel()
	for len(f.saving) > 0 {
		if !wait.Backoff(ctx, limits.FirstBackoff, 1) {
			return fmt.Errorf("%s: %w", notSaved, errSlowSave)
		}
	}
	return nil
}

func (f *Failures) sweep(ctx context.Context, eventID string) {
	ctx, cancel := context.WithTimeout(ctx, limits.CleanupTimeout)
	defer cancel()
	err := fault.Guard(func() error { return f.log.Sweep(ctx, eventID) })
	if err != nil && !errors.Is(err, errors.ErrUnsupported) {
		f.isSweepDue.Store(true)
		f.logger.Debug("idempotency: errors of processed events are still stored", watermill.LogFields{"err": err.Error()})
	}
}
