package parking

import (
	"context"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// logInterval is how often a persistent problem is logged: often enough to appear in recent logs,
// but not enough to flood them.
const logInterval = 10 * time.Minute

// throttledLogger adds rate limiting to a logger, for problems that would otherwise be logged on
// every message or poll. The embedded logger's own methods aren't limited. It's safe for concurrent
// use.
type throttledLogger struct {
	watermill.LoggerAdapter

	// mu guards windows, which is keyed by the log line's text.
	mu      sync.Mutex
	windows map[string]logWindow
}

// logWindow counts the occurrences of one log line since a point in time.
type logWindow struct {
	startedAt time.Time
	count     int
}

func newThrottledLogger(logger watermill.LoggerAdapter) *throttledLogger {
	return &throttledLogger{LoggerAdapter: logger, windows: make(map[string]logWindow)}
}

// throttledError logs each distinct line at most once per [logInterval].
func (l *throttledLogger) throttledError(line string, err error) {
	count := l.countOccurrence(line, logInterval)
	if count == 1 {
		l.Error(line, err, nil)
	}
}

// countOccurrence records an occurrence of line, and returns how many there have been in the
// current window, including this one.
func (l *throttledLogger) countOccurrence(line string, windowLength time.Duration) int {
	l.mu.Lock()
	defer l.mu.Unlock()

	window := l.windows[line]
	if time.Since(window.startedAt) >= windowLength {
		window = logWindow{startedAt: time.Now()}
	}

	window.count++
	l.windows[line] = window
	return window.count
}

// tableError logs a failed background operation on the parking table, unless ctx has been canceled
// by a shutdown. The error needs no other handling, because a later poll picks the work up again.
func (l *throttledLogger) tableError(ctx context.Context, err error) {
	if ctx.Err() == nil {
		l.throttledError("parking: can't use the parking table, so retries may be delayed; will try again", err)
	}
}
