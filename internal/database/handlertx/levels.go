package handlertx

import (
	"database/sql"
	"errors"
	"iter"
	"log/slog"
	"strings"
	"sync"
	"unicode"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// Levels chooses the isolation level for the events of a store. A savepoint cannot have a level of its own. If it needs one,
// the attempt runs again as Serializable, and so do the subscriber's later events. Levels is safe for concurrent use.
type Levels struct {
	Syntax sqltext.Syntax
	// Default is the level of the pool's transactions.
	Default sql.IsolationLevel
	// RoutinesRead says that any statement may read from the snapshot, through a trigger or a function.
	RoutinesRead bool
	// readers has the names that make a statement count as such a read.
	readers map[string]bool

	// Both maps say whether the next attempt is Serializable. An event has an entry between two attempts, so that the other
	// events of its subscriber cannot take its level away each time.
	subscribers, events sync.Map
}

// AddReader notes a view, or a database with views, triggers or functions that read. A statement that names it may read from the snapshot,
// even with a locking clause. Call AddReader before the first event.
func (l *Levels) AddReader(name string) {
	if l.readers == nil {
		l.readers = make(map[string]bool)
	}
	// A short part, as in order-summary, is more likely to be another word of a statement.
	var longest string
	for part := range nameParts(name) {
		if len(part) > len(longest) {
			longest = part
		}
	}
	l.readers[longest] = true
}

// hidesRead reports whether a text may read from the snapshot, although its own queries lock.
func (l *Levels) hidesRead(text string) bool {
	if len(l.readers) > 0 {
		for part := range nameParts(text) {
			if l.readers[part] {
				return true
			}
		}
	}
	return l.RoutinesRead
}

// nameParts ignores quotes, because names may have them.
func nameParts(text string) iter.Seq[string] {
	return strings.FieldsFuncSeq(strings.ToLower(text), func(r rune) bool { return r != '_' && !unicode.IsLetter(r) && !unicode.IsDigit(r) })
}

// NewEvent returns the state of an attempt whose transaction is about to begin on conn.
func (l *Levels) NewEvent(key idempotency.Key, s *Session, conn Conn) *Event {
	choice, isKnown := l.subscribers.Load(key.SubscriberID)
	if isKnown {
		if own, ok := l.events.LoadAndDelete(key); ok {
			choice = own
		}
	}
	isSerializable, _ := choice.(bool)
	return &Event{Session: s, IsSerializable: isSerializable, levels: l, key: key, conn: conn}
}

var (
	errRestart   = errors.New("the handler needs another isolation level; return this error, and it runs again")
	errTwoLevels = errors.New("BeginTx: one event cannot have two isolation levels; ask for the same in all its transactions")
)

// provide returns an error unless a savepoint protects what a transaction of that level would.
func (e *Event) provide(level sql.IsolationLevel) error {
	pool, isHigh := e.levels.Default, level > sql.LevelReadCommitted
	switch {
	case e.levels.Syntax == sqltext.PostgreSQL && pool <= sql.LevelReadCommitted:
		// PostgreSQL's Serializable reads from one snapshot, so it cannot stand for Read Committed. A count after a lock would
		// miss the rows of transactions at other levels.
		if isHigh == e.IsSerializable {
			return nil
		}
		if e.begun > 0 {
			return errTwoLevels
		}
		return e.restart(isHigh)
	case e.IsSerializable, e.hasEnded, pool == sql.LevelSerializable:
		return nil
	case level > pool, e.levels.Syntax == sqltext.PostgreSQL && !isHigh:
		return e.restart(true)
	}
	return nil
}

func (e *Event) restart(asSerializable bool) error {
	e.levels.events.Store(e.key, asSerializable)
	if _, isLogged := e.levels.subscribers.Swap(e.key.SubscriberID, asSerializable); !isLogged {
		slog.Info("idempotency: events now run as Serializable, because the handler's SQL is not safe at the pool's level; see docs/guides/repositories.md",
			"subscriber", e.key.SubscriberID)
	}
	return e.Restart(errRestart)
}
