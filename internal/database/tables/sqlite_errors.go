package tables

import (
	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// Judge implements [Dialect].
func (SQLite) Judge(err error) idempotency.Fault {
	switch drivers.SQLiteCode(err) {
	case codeBusy, codeLocked, codeNoMemory, codeReadOnly, codeIO, codeCorrupt, codeFull, codeCantOpen, codeProtocol, codeSchema, codeNotADB:
		return idempotency.FaultDatabase
	case codeInterrupt:
		return idempotency.FaultUnclear
	}
	return idempotency.FaultHandler
}

// These are primary result codes of SQLite. An error is the database's if the same transaction may succeed later. All codes
// that are not here are the handler's.
const (
	codeError     = 1
	codeBusy      = 5
	codeLocked    = 6
	codeNoMemory  = 7
	codeReadOnly  = 8
	codeInterrupt = 9
	codeIO        = 10
	codeCorrupt   = 11
	codeFull      = 13
	codeCantOpen  = 14
	codeProtocol  = 15
	codeSchema    = 17
	codeNotADB    = 26
)
