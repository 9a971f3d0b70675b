package batch

import (
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// loneEvents notices that a subscriber keeps events apart. At a low rate they are alone by chance, so it only counts that as a sign if
// the handler is busy.
type loneEvents struct {
	hasReported bool

	// These fields describe the latest batches in a row that had one event.
	inARow    int
	since     time.Time
	busy      time.Duration
	hasWaited bool
}

// count notes a batch that has ended. It reports at most once that events are kept apart.
func (l *loneEvents) count(b *batch, events int) (areKeptApart bool) {
	if events > 1 || l.hasReported {
		l.inARow = 0
		return false
	}
	if l.inARow == 0 {
		*l = loneEvents{since: b.beganAt}
	}
	l.busy, l.hasWaited = l.busy+time.Since(b.beganAt), l.hasWaited || b.hasWaited
	if l.inARow++; l.inARow < limits.ManyAlone {
		return false
	}
	// With one message at a time, the handler also waits for the broker, which may take a few times as long. With two, it hardly rests.
	enough := time.Since(l.since) / 4
	if l.hasWaited {
		enough *= 3
	}
	l.inARow, l.hasReported = 0, l.busy >= enough
	return l.hasReported
}
