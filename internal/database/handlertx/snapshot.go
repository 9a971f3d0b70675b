package handlertx

import (
	"database/sql"
	"fmt"
	"hash/maphash"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// querySeed seeds the hashes in [snapshot.queries]. All events share it so that the zero snapshot
// is ready to use.
var querySeed = maphash.MakeSeed()

// snapshot detects stale reads at MySQL's Repeatable Read. At that level, writes and locking reads
// see the latest rows, but plain reads see the rows as they were at the transaction's first plain
// read. A handler that runs entirely in one transaction can therefore miss rows that it would have
// seen on a pool. When that may have happened, the event restarts at Serializable, where every read
// locks.
type snapshot struct {
	// isTaken is set by the first plain read, and takenIn is that read's savepoint, if it had one.
	isTaken bool
	takenIn *Savepoint

	// queries is the set of queries that have succeeded, hashed to save memory. It can be empty
	// while isTaken is set, because isTaken also counts failed reads and writes that read.
	queries map[uint64]bool

	// hasNoOpWrite is set if a write since the first query changed no rows, and hasInsertConflict
	// if such a write was an INSERT.
	hasNoOpWrite      bool
	hasInsertConflict bool
}

// tracksSnapshotLocked reports whether the event has to watch for stale reads.
func (e *EventTx) tracksSnapshotLocked() bool {
	return e.levels.isMySQLRepeatableRead() && e.Level == sql.LevelDefault && !e.hasEnded
}

// isTooOldFor reports whether a read in savepoint would get a newer snapshot if the savepoint were
// a real transaction. Reads outside any savepoint are always accepted.
func (s *snapshot) isTooOldFor(savepoint *Savepoint) bool {
	if !s.isTaken || savepoint == nil {
		return false
	}

	// [EventTx.resolveLevelLocked] has already replaced LevelDefault with the pool's level.
	needsFreshReads := savepoint.options.Isolation <= sql.LevelReadCommitted
	return savepoint != s.takenIn || needsFreshReads
}

// noteRead records that a plain read is about to run in savepoint, which may be nil.
func (s *snapshot) noteRead(savepoint *Savepoint) {
	if !s.isTaken {
		s.isTaken = true
		s.takenIn = savepoint
	}
}

// observe records a statement's result. It reports whether the handler seems to be looking for a
// row that one of its writes ran into, but that the snapshot hides.
func (s *snapshot) observe(stmt statement, isEmpty bool, err error) (isStale bool) {
	effects := stmt.effects
	if effects.MayWrite {
		s.noteWrite(effects.Verb, isEmpty, err)
		return false
	}

	// With [IndirectReads.RoutinesRead], MayRead is set even for statements that don't look for
	// rows.
	isQuery := effects.MayRead && len(effects.Savepoints) == 0 && effects.Verb != "set"
	if !isQuery || err != nil {
		return false
	}
	isRepeated := s.noteQuery(stmt)

	// An optimistic lock repeats its query after an UPDATE that matched nothing, and an upsert
	// looks for the row that its INSERT conflicted with.
	isOptimisticRetry := s.hasNoOpWrite && isRepeated
	isFailedUpsert := s.hasInsertConflict && isEmpty
	return isOptimisticRetry || isFailedUpsert
}

// noteWrite records whether a write may have run into a row that the snapshot hides.
func (s *snapshot) noteWrite(verb string, isEmpty bool, err error) {
	// The first query takes the snapshot, which includes whatever the earlier writes ran into.
	if len(s.queries) == 0 {
		return
	}

	number, _ := drivers.MySQLCode(err)
	isNoOp := isEmpty || number == sqlstate.Duplicate
	if !isNoOp {
		return
	}

	switch verb {
	case "insert":
		s.hasNoOpWrite = true
		s.hasInsertConflict = true
	case "update", "delete":
		s.hasNoOpWrite = true
	}
}

// noteQuery records a query, and reports whether it has run before with the same arguments.
func (s *snapshot) noteQuery(stmt statement) (isRepeated bool) {
	if s.queries == nil {
		s.queries = make(map[uint64]bool)
	}

	hash := maphash.String(querySeed, fmt.Sprint(stmt.text, stmt.args))
	isRepeated = s.queries[hash]
	s.queries[hash] = true
	return isRepeated
}
