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
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	// stopWait is how long the command waits for a paused handler to stop. Few healthy events take longer.
	stopWait = 30 * time.Second
	// An instance that has ignored a pause counts as stopped after ignoredFor without an event.
	ignoredFor = time.Minute
	// pausePatience is how long a pause may last before it needs a person. The alert has the same limit.
	pausePatience = time.Hour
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

// addPause adds the pause of a handler to a page about it.
func (s *status) addPause(ctx context.Context, store Store, subscriberID string) {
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

func (p pausedHandler) isLong() bool { return time.Since(p.PausedAt) > pausePatience }

// lastSign returns the latest time at which an event may have been running.
func (p pausedHandler) lastSign() time.Time {
	return slices.MaxFunc([]time.Time{p.PausedAt, p.RunningAt, p.LastProcessed}, time.Time.Compare)
}

func (p pausedHandler) hasStopped() bool {
	return !p.IsIgnored() && time.Since(p.lastSign()) > limits.PauseSilence
}

// State describes the pause in sentences that follow the subscriber ID.
func (p pausedHandler) State() string {
	text := "has been paused since " + display.ExactTime(p.PausedAt) + ". "
	switch {
	case p.wasIgnored():
		return text + "But it processed an event " + display.Ago(p.LastProcessed) + ", so an instance may go on regardless. " +
			"Each instance needs WithPause and Install, or else its log says that it goes on. Stop such an instance before you change the handler's data."
	case !p.hasStopped():
		return text + "It has not stopped yet, because events may still be running."
	case p.isLong():
		return text + "Meanwhile, the broker may delete old events. Ask the person who paused it whether their repair is finished."
	case p.LastProcessed.IsZero():
		return text + "No processed event is on record for this subscriber ID. If a handler has it, its events wait."
	}
	return text + "Its events wait, including the parked ones."
}

func readPause(ctx context.Context, s Store, c *change) error {
	if err := event.CheckID(c.Of, limits.MaxSubscriberIDLength-len(pause.RunningPrefix)); err != nil {
		return fmt.Errorf("%w: a pause cannot be stored for this subscriber ID, because %w", errRefused, err)
	}
	c.isOfHandler = true
	checkSpelling(ctx, s, c)
	return nil
}

// readResume accepts a handler that runs, so that a script can be repeated. A mistyped ID must not look like a success.
func readResume(ctx context.Context, s Store, c *change) error {
	stats, err := s.Stats(ctx)
	c.pausedAt = statsOf(stats, pause.Prefix+c.Of).Oldest
	if !c.pausedAt.IsZero() {
		c.Caution = whoPaused(ctx, s, c.Of, c.pausedAt)
	} else if err == nil {
		c.Caution = "This handler is not paused, so it may have been running."
	}
	// If a shard is down, the answers of the others come with the error.
	if c.isOfHandler = !c.pausedAt.IsZero() || statsOf(stats, c.Of).Claims > 0; c.isOfHandler {
		return nil
	}
	return err
}

// whoPaused names each person who relies on the pause, or has forgotten events during it.
func whoPaused(ctx context.Context, s Store, subscriberID string, pausedAt time.Time) string {
	ctx, cancel := context.WithTimeout(ctx, partTimeout)
	defer cancel()
	// The error is ignored, because a handler can be resumed without the record of changes.
	changes, _ := listChanges(ctx, s, subscriberID, maxItems)
	changes = slices.DeleteFunc(changes, func(c audit.Change) bool {
		return c.ChangedAt.Before(pausedAt) || c.Action != "pause" && c.Action != forgetSince
	})
	slices.Reverse(changes)
	sentences := []string{"The handler has been paused since " + display.ExactTime(pausedAt) + "."}
	for _, c := range onPage(changes, 1) {
		sentences = append(sentences, fmt.Sprintf("%s ran %s at %s.", cmp.Or(display.Line(c.User), "Somebody"), c.Action, display.ExactTime(c.ChangedAt)))
	}
	return strings.Join(sentences, " ")
}

func applyPause(ctx context.Context, s Store, c *change) (bool, error) {
	store, ok := stores.Find[idempotency.Store](s)
	if !ok {
		return false, errNoClaims
	}
	err := stores.Commit(ctx, store, idempotency.Claim{Key: idempotency.Key(pause.Key(c.Of))})
	return err == nil, err
}

// applyResume also deletes the marks that instances have left when they died.
func applyResume(ctx context.Context, s Store, c *change) (bool, error) {
	_, err := s.Forget(ctx, idempotency.Key(pause.Key(c.Of)))
	if err != nil {
		return false, err
	}
	_, err = stores.Gather(ctx, s, "", func(ctx context.Context, db stores.Database) ([]int64, error) {
		_, err := db.Queries.ForgetSince(ctx, pause.RunningPrefix+c.Of, time.Unix(0, 0))
		return nil, err
	})
	return true, err
}

// pause waits until the handler has stopped, so that a script can undo its work next.
func (c *command) pause(ctx context.Context, subscriberID string) error {
	if err := c.change(ctx, "pause", subscriberID, "", ""); err != nil {
		return err
	}
	p, err := awaitSilence(ctx, c.store, subscriberID)
	switch {
	case err != nil:
		return fmt.Errorf("%w; leave its data alone, and repeat the command to wait again", err)
	case p.wasIgnored():
		c.cautionIfIgnored(p)
	case p.LastProcessed.IsZero():
		_, err = fmt.Fprintln(c.out, "No handler was seen to stop, because no processed event is on record for this subscriber ID. Unless it is new, look it up with status.")
	default:
		_, err = fmt.Fprintln(c.out, "The handler has stopped. An idle instance without WithPause cannot be seen, and would go on with its next event.")
	}
	return err
}

func (c *command) cautionIfIgnored(p *pausedHandler) {
	if p.wasIgnored() {
		fmt.Fprintln(c.out, "Caution: the handler", p.State())
	}
}

// awaitSilence waits until a paused handler has shown no sign of work for [limits.PauseSilence]. It takes that time itself, because
// the clock of a person's machine may differ from the database's.
func awaitSilence(ctx context.Context, s Store, subscriberID string) (*pausedHandler, error) {
	var lastSign time.Time
	for began, silentSince := time.Now(), time.Now(); ; wait.Sleep(ctx, time.Second) {
		isFree := isLockFree(ctx, s)
		p, err := findPause(ctx, s, subscriberID)
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return nil, fmt.Errorf("cannot see whether the handler has stopped: %w", err)
		}
		if p == nil {
			return nil, errors.New("the handler is not paused any more, because somebody has resumed it")
		}
		if !isFree || p.lastSign().After(lastSign) {
			lastSign, silentSince = p.lastSign(), time.Now()
		}
		switch {
		case p.IsIgnored():
			return nil, errors.New("the handler " + strings.TrimSuffix(p.State(), "."))
		case time.Since(silentSince) >= limits.PauseSilence:
			return p, nil
		case silentSince.Sub(began) > stopWait:
			return nil, errors.New("the handler is paused, but has not stopped yet; its events still run, or the database is locked")
		}
	}
}

// isLockFree reports whether an instance could have written its mark. On SQLite, any running event prevents that.
func isLockFree(ctx context.Context, s Store) bool {
	began := time.Now()
	// Other errors also reach the query for the pause.
	areFree, _ := stores.Gather(ctx, s, "", func(ctx context.Context, db stores.Database) ([]bool, error) {
		if !db.Tables.IsEmbedded() {
			return nil, nil
		}
		ctx, cancel := context.WithTimeout(ctx, changeTimeout)
		defer cancel()
		err := db.Tables.Write(ctx, func(tables.Conn) error { return nil })
		return []bool{err == nil && time.Since(began) < time.Second}, nil
	})
	return !slices.Contains(areFree, false)
}
