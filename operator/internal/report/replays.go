package report

import (
	"context"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// Replay is a replay that has been neither finished nor put back. It comes from a marker in the
// claims table, because the replay's own tables may be closed to this database user.
type Replay struct {
	SubscriberID string
	StartedAt    time.Time
}

// State describes the replay. The text continues a sentence that starts with the handler's name.
func (r Replay) State() string {
	return "has an unfinished replay, which started at " + display.ExactTime(r.StartedAt) + ". " +
		"Until the replay ends, the handler's rows may be incomplete, so leave any paused handlers paused."
}

// Advice introduces [Replay.Commands].
func (Replay) Advice() string {
	return "If the replay command is still running, wait for it. " +
		"Otherwise, continue the replay with the first command below, or restore the old rows with the second. " +
		"SERVICE is your service's own binary:"
}

// Commands returns the two commands that end the replay, one on each line.
func (r Replay) Commands() string {
	format := func(flags ...string) string {
		_, args, _ := strings.Cut(cmdline.FormatWithFlags([]string{"replay", r.SubscriberID}, flags...), " ")
		return "SERVICE " + args
	}
	return format() + "\n" + format("--put-back")
}

// PauseState is [PausedHandler.State], except during a replay. The usual text would then advise
// resuming the handler, or mistake the replayed events for a sign that the pause is being ignored.
func (l *Lists) PauseState(paused PausedHandler) string {
	if len(l.Replays) == 0 {
		return paused.State()
	}
	return "has been paused since " + display.ExactTime(paused.PausedAt) + "."
}

// readReplays returns the unfinished replays, which only matter to a lookup that shows pauses.
func (f Finder) readReplays(ctx context.Context, pauses []PausedHandler) []Replay {
	if len(pauses) == 0 {
		return nil
	}
	return ReplaysIn(readSection(ctx, f.sectionReader, "replays", f.store.Stats))
}

// ReplaysIn extracts the unfinished replays from a store's claim statistics.
func ReplaysIn(stats []idempotency.SubscriberStats) []Replay {
	var replays []Replay
	for _, stat := range stats {
		if subscriberID, isReplay := strings.CutPrefix(stat.SubscriberID, pause.ReplayPrefix); isReplay {
			replays = append(replays, Replay{SubscriberID: subscriberID, StartedAt: stat.Oldest})
		}
	}
	return replays
}
