package sqlstate

import (
	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// These are SQLite's primary result codes.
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

// SQLiteFault is like [Fault], but for SQLite errors.
func SQLiteFault(err error) idempotency.Fault {
	switch drivers.SQLiteCode(err) {
	case SQLiteBusy, sqliteLocked, sqliteNoMemory, sqliteReadOnly, sqliteIO, sqliteCorrupt,
		sqliteFull, sqliteCantOpen, sqliteProtocol, sqliteSchema, sqliteNotADB:
		return database
	case sqliteInterrupt:
		return unclear
	default:
		return handler
	}
}
