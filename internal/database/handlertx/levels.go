package handlertx

import (
	"cmp"
	"database/sql"
	"fmt"
	"maps"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// anySubscriber is the key in [Levels.Named] for subscribers that have no entry of their own.
const anySubscriber = ""

// Levels holds the state that a store's events share: the configured isolation levels, facts about
// the database, and what earlier events have revealed about each handler. [Levels.NewEventTx] uses
// that state to choose each event's level. It's safe for concurrent use.
type Levels struct {
	// Syntax identifies the type of database.
	Syntax sqltext.Syntax

	// Default is the pool's own isolation level, which [sql.LevelDefault] stands for. A default
	// that's set with WithIsolation is in Named instead.
	Default sql.IsolationLevel

	// Named maps subscriber IDs to the levels configured with WithIsolation. The entry for the
	// empty ID applies to all other subscribers.
	Named map[string]sql.IsolationLevel

	// StatementRollback is the set of subscriber IDs passed to WithStatementRollback. The empty ID
	// stands for all subscribers.
	StatementRollback map[string]bool

	// guesser chooses the level for subscribers that Named doesn't cover.
	guesser

	// begins decides which events get a spare savepoint.
	begins beginPredictor
}

// NamedSubscribers returns the sorted IDs of the subscribers that have their own configured level.
func (l *Levels) NamedSubscribers() []string {
	return subscribersIn(l.Named)
}

// StatementRollbackSubscribers returns the sorted IDs that were passed to WithStatementRollback.
func (l *Levels) StatementRollbackSubscribers() []string {
	return subscribersIn(l.StatementRollback)
}

func subscribersIn[V any](settings map[string]V) []string {
	ids := slices.Sorted(maps.Keys(settings))
	return slices.DeleteFunc(ids, func(id string) bool { return id == anySubscriber })
}

// NeedsConfiguredLevel reports whether the user has to configure a default level. That's the case
// if events would otherwise start at MySQL's Repeatable Read. A handler's reads would miss rows that
// they find on a pool, and unlike PostgreSQL, MySQL lets it write on the basis of them.
func (l *Levels) NeedsConfiguredLevel() bool {
	isMySQLRepeatableRead := l.Syntax == sqltext.MySQL && l.Default == sql.LevelRepeatableRead
	return isMySQLRepeatableRead && l.Named[anySubscriber] == sql.LevelDefault
}

// configuredLevel returns the level that the user set for a subscriber, or [sql.LevelDefault] if
// there is none.
func (l *Levels) configuredLevel(subscriberID string) sql.IsolationLevel {
	return cmp.Or(l.Named[subscriberID], l.Named[anySubscriber])
}

func (l *Levels) hasStatementRollback(subscriberID string) bool {
	return l.StatementRollback[subscriberID] || l.StatementRollback[anySubscriber]
}

// IsReadCommitted reports whether each statement sees everything that other transactions committed
// before it started.
func (e *EventTx) IsReadCommitted() bool {
	return cmp.Or(e.Level, e.levels.Default) <= sql.LevelReadCommitted
}

// resolveLevelLocked returns the level that the handler expects from a transaction it's beginning.
// A savepoint can't have a level of its own, so resolveLevelLocked fails if the event's level isn't
// a safe substitute.
func (e *EventTx) resolveLevelLocked(requested sql.IsolationLevel) (sql.IsolationLevel, error) {
	if e.isLevelGuessed {
		level := cmp.Or(requested, e.levels.Default)
		if err := e.requireLevelLocked(level); err != nil {
			return sql.LevelDefault, err
		}
		return level, nil
	}

	if requested > e.Level {
		err := fmt.Errorf("BeginTx requested isolation level %s, but subscriber %q runs at %s; "+
			"use WithIsolation to raise the subscriber's level",
			requested, e.key.SubscriberID, e.Level)
		return sql.LevelDefault, refusal{error: err}
	}
	return cmp.Or(requested, e.Level), nil
}
