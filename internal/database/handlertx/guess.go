package handlertx

import (
	"database/sql"
	"errors"
	"iter"
	"strings"
	"sync"
	"unicode"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// Guesser chooses the level for subscribers that have no named one. If a savepoint needs more than the pool's level, the attempt
// runs again as Serializable, and so do the subscriber's later events. Released programs rely on these rules, so they stay as they are.
type Guesser struct {
	// RoutinesRead says that any statement may read from the snapshot, through a trigger or a function.
	RoutinesRead bool
	// readers has the names that make a statement count as such a read.
	readers map[string]bool

	// Both maps have the level of the next attempt. An event has an entry between two attempts, so that the other
	// events of its subscriber cannot take its level away each time.
	subscribers, events sync.Map
}

// AddReader notes a view, or a database with views, triggers or functions that read. A statement that names it may read from the snapshot,
// even with a locking clause. Call AddReader before the first event.
func (g *Guesser) AddReader(name string) {
	if g.readers == nil {
		g.readers = make(map[string]bool)
	}
	// A short part, as in order-summary, is more likely to be another word of a statement.
	var longest string
	for part := range nameParts(name) {
		if len(part) > len(longest) {
			longest = part
		}
	}
	g.readers[longest] = true
}

// hidesRead reports whether a text may read from the snapshot, although its own queries lock.
func (g *Guesser) hidesRead(text string) bool {
	if len(g.readers) > 0 {
		for part := range nameParts(text) {
			if g.readers[part] {
				return true
			}
		}
	}
	return g.RoutinesRead
}

// nameParts ignores quotes, because names may have them.
func nameParts(text string) iter.Seq[string] {
	return strings.FieldsFuncSeq(strings.ToLower(text), func(r rune) bool { return r != '_' && !unicode.IsLetter(r) && !unicode.IsDigit(r) })
}

// guess returns Serializable, or else the default level, which stands for the pool's.
func (g *Guesser) guess(key idempotency.Key) sql.IsolationLevel {
	choice, isKnown := g.subscribers.Load(key.SubscriberID)
	if isKnown {
		if own, ok := g.events.LoadAndDelete(key); ok {
			choice = own
		}
	}
	level, _ := choice.(sql.IsolationLevel)
	return level
}

var (
	errRestart   = errors.New("the handler needs another isolation level; return this error, and it runs again")
	errTwoLevels = refusal{errors.New("BeginTx: one event cannot have two isolation levels; name the higher one with WithIsolation")}
)

// isRaised reports whether the attempt runs as Serializable because of a guess.
func (e *Event) isRaised() bool { return e.isGuessed && e.Level == sql.LevelSerializable }

// adapt restarts the attempt unless a savepoint protects what a transaction of that level would.
func (e *Event) adapt(level sql.IsolationLevel) error {
	pool, isHigh := e.levels.Default, level > sql.LevelReadCommitted
	switch {
	case e.levels.Syntax == sqltext.PostgreSQL && pool <= sql.LevelReadCommitted:
		// PostgreSQL's Serializable reads from one snapshot, so it cannot stand for Read Committed. A count after a lock would
		// miss the rows of transactions at other levels.
		switch {
		case isHigh == e.isRaised():
			return nil
		case e.begun > 0:
			return errTwoLevels
		case isHigh:
			return e.restartAt(sql.LevelSerializable)
		}
		return e.restartAt(sql.LevelDefault)
	case e.isRaised(), e.hasEnded, pool == sql.LevelSerializable:
		return nil
	case level > pool, e.levels.Syntax == sqltext.PostgreSQL && !isHigh:
		return e.restartAt(sql.LevelSerializable)
	}
	return nil
}

func (e *Event) restartAt(level sql.IsolationLevel) error {
	e.levels.events.Store(e.key, level)
	if _, isLogged := e.levels.subscribers.Swap(e.key.SubscriberID, level); !isLogged {
		logs.To(e.logger).Error(logs.Mistake(logs.GuessedSerializable, "idempotency: events now run as Serializable, which can repeat and deadlock their handler; "+
			"name its level with WithIsolation, see docs/guides/one-transaction.md#isolation-levels"), "subscriber", e.key.SubscriberID)
	}
	return e.Restart(errRestart)
}
