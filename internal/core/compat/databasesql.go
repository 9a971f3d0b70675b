package compat

import (
	"database/sql"
	"reflect"
	"runtime"
	"sync"
	"weak"
)

// This file finds out that database/sql is about to refuse a statement because its context has
// expired. It doesn't tell the driver, so the store can't see that loss.
//
// If we stop recognizing its frames, a handler that swallows such an error commits without the
// statement, as it would on a pool. TestCanceledStatements guards against that.

// SQLRefusal says where a statement was going when database/sql found that its context had ended.
type SQLRefusal uint8

const (
	// NotRefused means that there's no statement, or that it's for one of the user's own pools.
	NotRefused SQLRefusal = iota

	// RefusedOnDB means that the statement was for a store's DB.
	RefusedOnDB

	// RefusedInTx means that the statement was for some *sql.Tx.
	RefusedInTx
)

// storeDBs is the set of weak pointers to the DBs that [AddStoreDB] has been given.
var storeDBs sync.Map

// AddStoreDB lets [SQLRefusalOf] tell db from the user's other pools.
func AddStoreDB(db *sql.DB) {
	key := weak.Make(db)
	storeDBs.Store(key, nil)
	runtime.AddCleanup(db, storeDBs.Delete, any(key))
}

// SQLRefusalOf classifies the caller of an ended context's Done method, and must be called before
// that method returns.
func SQLRefusalOf(caller uintptr) SQLRefusal {
	frame, _ := runtime.CallersFrames([]uintptr{caller}).Next()

	switch frame.Function {
	case "database/sql.(*DB).conn":
		// Nothing else shows which DB is asking, but it calls Done with its mutex held.
		for key := range storeDBs.Range {
			if isLocked(key.(weak.Pointer[sql.DB]).Value()) { //nolint:forcetypeassert // Nothing else is stored.
				return RefusedOnDB
			}
		}
	case "database/sql.(*Tx).grabConn":
		return RefusedInTx
	}
	return NotRefused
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
