package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

const (
	// stopTimeout is how long a paused handler may stay active before the CLI stops waiting for it.
	// Few healthy events take longer.
	stopTimeout = 30 * time.Second

	stopPollInterval = time.Second

	// contendedLockWait is how long it has to take to get SQLite's write lock for the lock to count
	// as busy.
	contendedLockWait = time.Second
)

// waitUntilStopped polls until a paused handler has shown no activity for [limits.PauseIdleTime].
// It measures that time itself rather than trusting the age of the last activity, because the local
// clock may differ from the database's.
func (w writer) waitUntilStopped(ctx context.Context, subscriberID string) (*pausedHandler, error) {
	var lastActivity time.Time
	startedAt := time.Now()
	idleSince := startedAt

	for {
		isLocked := isWriteLockBusy(ctx, w.store)
		paused, err := pollPause(ctx, newReader(w.store), subscriberID)
		if err != nil {
			return nil, err
		}

		if isLocked || paused.lastActivity().After(lastActivity) {
			lastActivity = paused.lastActivity()
			idleSince = time.Now()
		}

		switch {
		case paused.isBeingIgnored():
			return nil, errors.New("the handler " + strings.TrimSuffix(paused.State(), "."))
		case time.Since(idleSince) >= limits.PauseIdleTime:
			return paused, nil
		case idleSince.Sub(startedAt) > stopTimeout:
			// The handler was still active after the timeout.
			return nil, errors.New("the handler is paused but hasn't stopped yet; " +
				"either it's still processing events or the database is locked")
		}

		// If ctx is canceled, the next poll reports it.
		wait.Sleep(ctx, stopPollInterval)
	}
}

// isWriteLockBusy reports whether something is holding SQLite's single write lock. A running event
// holds that lock, which keeps its instance from writing a "still running" marker, so a busy lock
// has to count as activity. It's always false for other databases.
func isWriteLockBusy(ctx context.Context, store Store) bool {
	startedAt := time.Now()

	probe := func(ctx context.Context, db stores.Database) ([]bool, error) {
		if !db.Tables.IsEmbedded() {
			return nil, nil
		}

		ctx, cancel := context.WithTimeout(ctx, changeTimeout)
		defer cancel()

		// Even an empty write transaction has to wait for the lock.
		err := db.Tables.Write(ctx, func(tables.Conn) error { return nil })
		isBusy := err != nil || time.Since(startedAt) >= contendedLockWait
		return []bool{isBusy}, nil
	}

	// Any other error also affects the query for the pause, which reports it.
	busy, _ := stores.Gather(ctx, store, allShards, probe)
	return slices.Contains(busy, true)
}

// pollPause is like [findPause], but fails if the pause has ended or ctx is canceled.
func pollPause(ctx context.Context, store reader, subscriberID string) (*pausedHandler, error) {
	paused, err := findPause(ctx, store, subscriberID)
	if err := cmp.Or(err, ctx.Err()); err != nil {
		return nil, fmt.Errorf("can't check whether the handler has stopped: %w", err)
	}

	if paused == nil {
		return nil, errors.New("the handler is no longer paused, because someone has resumed it")
	}
	return paused, nil
}
