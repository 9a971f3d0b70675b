package tables

import (
	"reflect"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/sqlstate"
)

// Judge implements [Dialect].
func (SQLite) Judge(err error) idempotency.Fault {
	switch sqliteCode(err) {
	case codeBusy, codeLocked, codeNoMemory, codeReadOnly, codeIO, codeCorrupt, codeFull, codeCantOpen, codeProtocol, codeSchema, codeNotADB:
		return idempotency.FaultDatabase
	case codeInterrupt:
		return idempotency.FaultUnclear
	}
	return idempotency.FaultHandler
}

// Primary result codes of SQLite. An error is the database's if the same transaction may succeed later. All codes that are
// not here are the handler's.
const (
	codeError     = 1 // for example, there is no such savepoint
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

// sqliteCode returns the primary result code of a driver's error, or 0. Drivers have it in a field or a method, or their
// error is nothing but the code.
func sqliteCode(err error) int {
	for _, err := range sqlstate.Causes(err) {
		code := reflect.ValueOf(err)
		if method := code.MethodByName("Code"); method.IsValid() && method.Type().NumIn() == 0 && method.Type().NumOut() == 1 {
			code = method.Call(nil)[0]
		} else if fields := reflect.Indirect(code); fields.Kind() == reflect.Struct {
			code = fields.FieldByName("Code")
		}
		switch {
		case code.CanInt():
			return int(code.Int()) & 0xff
		case code.CanUint():
			return int(code.Uint()) & 0xff //nolint:gosec // a code has 32 bits at most
		}
	}
	return 0
}
