package handlertx

import (
	"cmp"
	"database/sql"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// Levels gives each event of a store its isolation level. It is safe for concurrent use.
type Levels struct {
	Syntax sqltext.Syntax
	// Default is the level of the pool's transactions.
	Default sql.IsolationLevel
	// Named has the levels of WithIsolation by subscriber ID. The empty ID stands for all other subscribers.
	Named map[string]sql.IsolationLevel
	// Guesser serves the subscribers that have no named level.
	Guesser

	// earlyBeginners has the subscriber IDs for which [Event.ExpectsBegin] is true.
	earlyBeginners sync.Map
}

// NamedSubscribers returns the subscriber IDs that have a level of their own.
func (l *Levels) NamedSubscribers() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(l.Named)), func(id string) bool { return id == "" })
}

// NeedsChoice reports whether some subscriber would start at MySQL's Repeatable Read, where ordinary code makes the store guess.
func (l *Levels) NeedsChoice() bool { return l.hasOldSnapshots() && l.Named[""] == sql.LevelDefault }

// NewEvent returns the state of an attempt whose transaction is about to begin on conn.
func (l *Levels) NewEvent(key idempotency.Key, s *Session, conn Conn, logger watermill.LoggerAdapter) *Event {
	e := &Event{Session: s, Level: cmp.Or(l.Named[key.SubscriberID], l.Named[""]), levels: l, key: key, conn: conn, logger: logger}
	if e.isGuessed = e.Level == sql.LevelDefault; e.isGuessed {
		e.Level = l.guess(key)
	}
	return e
}

// grant returns the level of a repository's transaction, or an error if the event cannot provide what it asks for. A savepoint has
// no level of its own.
func (e *Event) grant(asked sql.IsolationLevel) (sql.IsolationLevel, error) {
	switch {
	case e.isGuessed:
		asked = cmp.Or(asked, e.levels.Default)
		return asked, e.adapt(asked)
	case asked > e.Level:
		err := fmt.Errorf("BeginTx asks for %s, but subscriber %q runs at %s; raise its level with WithIsolation", asked, e.key.SubscriberID, e.Level)
		return asked, refusal{err}
	}
	return cmp.Or(asked, e.Level), nil
}
