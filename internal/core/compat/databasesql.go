package compat

import (
	"database/sql"
	"reflect"
	"runtime"
	"sync"
	"weak"
)

// This file finds out what database/sql is about to do about an expired context. It refuses a
// statement or closes a result without telling the driver why, so the store can't see that loss.
//
// If we stop recognizing its frames, a handler that swallows such an error commits without the
// statement, as it would on a pool. TestCanceledStatements guards against that.

// SQLStep is what database/sql does next if the context that it's consulting has ended.
type SQLStep uint8

const (
	// NotSQL means that something else made the call, or that the statement is for a user's own pool.
	NotSQL SQLStep = iota

	// SQLRefusesOnDB means that a statement on a store's DB is refused.
	SQLRefusesOnDB

	// SQLRefusesInTx means that a statement in some *sql.Tx is refused.
	SQLRefusesInTx

	// SQLClosesRows means that some *sql.Rows are closed.
	SQLClosesRows
)

// storeDBs is the set of weak pointers to the DBs that [AddStoreDB] has been given.
var storeDBs sync.Map

// AddStoreDB lets [SQLStepOf] tell db from the user's other pools.
func AddStoreDB(db *sql.DB) {
	key := weak.Make(db)
	storeDBs.Store(key, nil)
	runtime.AddCleanup(db, storeDBs.Delete, any(key))
}

// SQLStepOf classifies the caller of a context's Done or Err method, and must be called before that
// method returns.
func SQLStepOf(caller uintptr) SQLStep {
	frame, _ := runtime.CallersFrames([]uintptr{caller}).Next()

	switch frame.Function {
	case "database/sql.(*DB).conn":
		// Nothing else shows which DB is asking, but it calls Done with its mutex held.
		for key := range storeDBs.Range {
			if isLocked(key.(weak.Pointer[sql.DB]).Value()) { //nolint:forcetypeassert // Nothing else is stored.
				return SQLRefusesOnDB
			}
		}
	case "database/sql.(*Tx).grabConn":
		return SQLRefusesInTx
	case "database/sql.(*Rows).awaitDone":
		return SQLClosesRows
	}
	return NotSQL
}

// isLocked reports whether db's mutex stays locked. Other goroutines only hold it for a moment.
func isLocked(db *sql.DB) bool {
	if db == nil {
		return false
	}

	field := reflect.ValueOf(db).Elem().FieldByName("mu")
	if !field.IsValid() || field.Type() != reflect.TypeFor[sync.Mutex]() {
		return true
	}

	const tries = 100
	mu := (*sync.Mutex)(field.Addr().UnsafePointer())
	for range tries {
		if mu.TryLock() {
			mu.Unlock()
			return false
		}
		runtime.Gosched()
	}
	return true
}
