package warnings

import (
	"sync"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// rolledBack has the events whose writes were rolled back, until one of their attempts commits.
type rolledBack struct {
	mu     sync.Mutex
	events map[event.Key]bool
}

// Ended logs a retry that has probably been stopped by a mark that the failed attempt left in memory. The handler may have another
// reason to do nothing, so the line raises no alert.
func (l *Listener) Ended(info event.Info, writes event.Writes, isCommitted bool) {
	if !isCommitted && writes == event.HasWritten {
		l.rolledBack.add(info.Key)
	}
	if isCommitted && l.rolledBack.take(info.Key) && writes == event.NoStatement {
		l.Logger.Info("idempotency: retry committed without a statement, although the failed attempt had written; "+
			"if a throttle or a cache stopped it, the writes are lost, so change those in AfterCommit", info.Fields())
	}
}

func (r *rolledBack) add(key event.Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.events == nil || len(r.events) >= limits.MaxRedelivered {
		r.events = make(map[event.Key]bool)
	}
	r.events[key] = true
}

func (r *rolledBack) take(key event.Key) (wasThere bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	defer delete(r.events, key)
	return r.events[key]
}
