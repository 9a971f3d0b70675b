package advice

import (
	"sync"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
)

// Ended is called when an attempt's transaction ends. It reports a retry that commits without
// running any statement, even though a failed attempt had written something.
//
// That usually means the failed attempt left something in memory, such as a cache entry, that made
// the retry skip its work. The handler may have another reason to do nothing, so the line doesn't
// raise an alert.
func (l *Listener) Ended(info event.Info, writes event.Writes, isCommitted bool) {
	if !isCommitted {
		if writes == event.HasWritten {
			l.rolledBack.add(info.Key)
		}
		return
	}

	wasRolledBack := l.rolledBack.remove(info.Key)
	if wasRolledBack && writes == event.NoStatement {
		l.logger.Info("idempotency: retry committed without a statement, "+
			"although the failed attempt wrote to the database; "+
			"if in-memory state such as a cache or throttle made the retry skip its work, those writes are lost; "+
			"update such state in AfterCommit, then run idempotency forget and resend the event "+
			"(see docs/guides/side-effects.md#state-in-memory-or-redis)", info.Fields())
	}
}

// eventSet is a set of events that bounds its memory by starting over when it's full.
type eventSet struct {
	mu     sync.Mutex // guards events
	events event.Memory[bool]
}

func (s *eventSet) add(key event.Key) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.events.Put(key, true)
}

// remove deletes an event, and reports whether it was in the set.
func (s *eventSet) remove(key event.Key) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	wasPresent := s.events[key]
	delete(s.events, key)
	return wasPresent
}
