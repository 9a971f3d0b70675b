package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	// stopWait is how long the command waits for a paused handler to stop. Few healthy events take longer.
	stopWait = 30 * time.Second
	// An instance that has ignored a pause counts as stopped after ignoredFor without an event.
	ignoredFor = time.Minute
)

// pausedHandler is a pause, and what the database shows of the handler's work since.
type pausedHandler struct {
	SubscriberID string
	PausedAt     time.Time
	// RunningAt is when an instance last said that it has running events.
	RunningAt     time.Time `json:",omitzero"`
	LastProcessed time.Time `json:",omitzero"`
}

// pausesIn returns the pauses that the statistics of a store contain.
func pausesIn(stats []idempotency.SubscriberStats) (pauses []pausedHandler) {
	for _, stat := range stats {
		if id, ok := strings.CutPrefix(stat.SubscriberID, pause.Prefix); ok {
			pauses = append(pauses, pausedHandler{
				SubscriberID: id, PausedAt: stat.Oldest, RunningAt: statsOf(stats, pause.RunningPrefix+id).Newest, LastProcessed: statsOf(stats, id).Newest,
			})
		}
	}
	return pauses
}

// statsOf returns zeros for a subscriber without claims.
func statsOf(stats []idempotency.SubscriberStats, subscriberID string) idempotency.SubscriberStats {
	if i := slices.IndexFunc(stats, func(s idempotency.SubscriberStats) bool { return s.SubscriberID == subscriberID }); i >= 0 {
		return stats[i]
	}
	return idempotency.SubscriberStats{}
}

// findPause returns nil if the handler is not paused.
func findPause(ctx context.Context, s Store, subscriberID string) (*pausedHandler, error) {
	// Most handlers are not paused, and this query is much cheaper than the statistics.
	if record, err := s.Lookup(ctx, idempotency.Key(pause.Key(subscriberID))); record == nil {
		return nil, err
	}
	stats, err := s.Stats(ctx)
	for _, p := range pausesIn(stats) {
		if p.SubscriberID == subscriberID && err == nil {
			return &p, readLastProcessed(ctx, s, subscriberID, &p.LastProcessed)
		}
	}
	return nil, err
}

// readPause adds the pause of a handler to a page about it.
func (s *status) readPause(ctx context.Context, store Store, subscriberID string) {
	if s.IsPaused(subscriberID) || !isStorable(subscriberID) {
		return
	}
	s.read(ctx, "the pause", func(ctx context.Context) error {
		p, err := findPause(ctx, store, subscriberID)
		if p != nil {
			s.Pauses = append(s.Pauses, *p)
		}
		return err
	})
}

// IsPaused reports whether a person has paused the handler.
func (s *status) IsPaused(subscriberID string) bool {
	return slices.ContainsFunc(s.Pauses, func(p pausedHandler) bool { return p.SubscriberID == subscriberID })
}

// IsIgnored reports whether an instance goes on although the handler is paused.
func (p pausedHandler) IsIgnored() bool {
	return p.wasIgnored() && time.Since(p.LastProcessed) < ignoredFor
}

func (p pausedHandler) wasIgnored() bool { return p.LastProcessed.Sub(p.PausedAt) > limits.PauseGrace }

func (p pausedHandler) hasStopped() bool {
	return !p.IsIgnored() && min(time.Since(p.PausedAt), time.Since(p.RunningAt), time.Since(p.LastProcessed)) > limits.PauseSilence
}

// State describes the pause in sentences that follow the subscriber ID.
func (p pausedHandler) State() string {
	text := "has been paused since " + display.ExactTime(p.PausedAt) + ". "
	switch {
	case p.wasIgnored():
		return text + "But it processed an event " + display.Ago(p.LastProcessed) + ", so an instance may go on regardless. " +
			"Each instance needs WithPause and Install, or else its log says that it goes on."
	case !p.hasStopped():
		return text + "It has not stopped yet, because events may still be running."
	}
	return text + "Its events wait, including the parked ones."
}

func readPause(ctx context.Context, s Store, c *change) error {
	if err := event.CheckID(c.Of, limits.MaxSubscriberIDLength-len(pause.RunningPrefix)); err != nil {
		return fmt.Errorf("%w: a pause cannot be stored for this subscriber ID, because %w", errRefused, err)
	}
	// A new handler can be paused before its first start, so this is only a caution.
	stats, err := s.Stats(ctx)
	if c.isOfHandler = true; statsOf(stats, c.Of).Claims == 0 {
		c.Caution = unknownSubscriber
	}
	return err
}

// readResume accepts a handler that runs, so that a script can be repeated. A mistyped ID must not look like a success.
func readResume(ctx context.Context, s Store, c *change) error {
	stats, err := s.Stats(ctx)
	c.pausedAt = statsOf(stats, pause.Prefix+c.Of).Oldest
	c.isOfHandler = !c.pausedAt.IsZero() || statsOf(stats, c.Of).Claims > 0
	return err
}

func applyPause(ctx context.Context, s Store, c *change) (bool, error) {
	store, ok := stores.Find[idempotency.Store](s)
	if !ok {
		return false, errNoClaims
	}
	err := stores.Commit(ctx, store, idempotency.Claim{Key: idempotency.Key(pause.Key(c.Of))})
	return err == nil, err
}

// applyResume first deletes the marks that instances have left when they died.
func applyResume(ctx context.Context, s Store, c *change) (bool, error) {
	_, err := stores.Gather(ctx, s, "", func(ctx context.Context, db stores.Database) ([]int64, error) {
		_, err := db.Queries.ForgetSince(ctx, pause.RunningPrefix+c.Of, time.Unix(0, 0))
		return nil, err
	})
	if err == nil {
		_, err = s.Forget(ctx, idempotency.Key(pause.Key(c.Of)))
	}
	return err == nil, err
}

// pause waits until the handler has stopped, so that a script can undo its work next.
func (c *command) pause(ctx context.Context, subscriberID string) error {
	if err := c.change(ctx, "pause", subscriberID, "", ""); err != nil {
		return err
	}
	for began := time.Now(); ; wait.Sleep(ctx, time.Second) {
		// On SQLite, a running event keeps its instance from writing a mark. This deletes nothing, but needs the same lock.
		lockErr := within(ctx, changeTimeout, func(ctx context.Context) error {
			_, err := c.store.Forget(ctx, idempotency.Key(pause.NewMark(subscriberID)))
			return err
		})
		switch p, err := findPause(ctx, c.store, subscriberID); {
		case err != nil || ctx.Err() != nil:
			return fmt.Errorf("the pause is stored; run status to see whether the handler has stopped: %w", cmp.Or(err, ctx.Err()))
		case p == nil:
			return errors.New("somebody has resumed the handler meanwhile")
		case p.hasStopped() && lockErr == nil:
			_, err := fmt.Fprintln(c.out, "The handler has stopped.")
			return err
		case lockErr != nil && time.Since(began) > stopWait:
			return fmt.Errorf("the pause is stored, but an event may still be running; repeat the command: %w", lockErr)
		case p.IsIgnored() || time.Since(began) > stopWait:
			return fmt.Errorf("the handler %s To wait for it, repeat the command", p.State())
		}
	}
}
