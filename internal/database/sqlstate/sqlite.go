package sqlstate

import (
	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// These are primary result codes of SQLite. An error is the database's if the same transaction may succeed later. All codes
// that are not here are the handler's.
const (
	SQLiteError = 1
	SQLiteBusy  = 5

	sqliteLocked    = 6
	sqliteNoMemory  = 7
	sqliteReadOnly  = 8
	sqliteInterrupt = 9
	sqliteIO        = 10
	sqliteCorrupt   = 11
	sqliteFull      = 13
	sqliteCantOpen  = 14
	sqliteProtocol  = 15
	sqliteSchema    = 17
	sqliteNotADB    = 26
)

// SQLiteFault returns who caused an error of SQLite.
func SQLiteFault(err error) idempotency.Fault {
	switch drivers.SQLiteCode(err) {
	case SQLiteBusy, sqliteLocked, sqliteNoMemory, sqliteReadOnly, sqliteIO, sqliteCorrupt, sqliteFull, sqliteCantOpen, sqliteProtocol, sqliteSchema, sqliteNotADB:
		return database
	case sqliteInterrupt:
		return unclear
	}
	return handler
}
