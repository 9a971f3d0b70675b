package handlertx

import (
	"database/sql"
	"fmt"
	"hash/maphash"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// snapshot follows MySQL's Repeatable Read for the [Guesser]. There, writes and locking reads see the newest rows, but all other reads
// see the rows as they were at the first one. At Serializable, each read locks.
type snapshot struct {
	isTaken bool
	takenIn *Savepoint

	// queries holds hashes, which take less memory than texts.
	queries map[uint64]bool
	// hasMissed says that a write has changed nothing since the first query, and hasCollided that it was an INSERT.
	hasMissed, hasCollided bool
}

func (l *Levels) hasOldSnapshots() bool {
	return l.Syntax == sqltext.MySQL && l.Default == sql.LevelRepeatableRead
}

func (e *Event) hasSnapshot() bool {
	return e.levels.hasOldSnapshots() && e.Level == sql.LevelDefault && !e.hasEnded
}

// use notes a read. It reports whether the read's transaction would have this snapshot on a pool.
func (s *snapshot) use(in *Savepoint) bool {
	if !s.isTaken {
		s.isTaken, s.takenIn = true, in
		return true
	}
	return in == nil || in == s.takenIn && in.options.Isolation > sql.LevelReadCommitted
}

var seed = maphash.MakeSeed()

// hidesRow notes the result of a statement. It reports whether the handler looks in vain for a row that one of its writes has met.
// A version check repeats its query after an UPDATE that missed. An upsert does not find the row that refused its INSERT.
func (s *snapshot) hidesRow(effects sqltext.Effects, text string, args []any, isEmpty bool, err error) bool {
	if effects.MayWrite {
		if number, _ := drivers.MySQLCode(err); isEmpty || number == sqlstate.Duplicate {
			s.hasCollided = s.hasCollided || effects.Verb == "insert"
			s.hasMissed = s.hasMissed || s.hasCollided || effects.Verb == "update" || effects.Verb == "delete"
		}
		return false
	}
	// With routines that read, every statement counts as a read, even one that looks for no row.
	if !effects.MayRead || err != nil || len(effects.Savepoints) > 0 || effects.Verb == "set" {
		return false
	}
	if s.queries == nil {
		s.queries, s.hasMissed, s.hasCollided = make(map[uint64]bool), false, false
	}
	query := maphash.String(seed, fmt.Sprint(text, args))
	isRepeated := s.queries[query]
	s.queries[query] = true
	return s.hasMissed && isRepeated || s.hasCollided && isEmpty
}
