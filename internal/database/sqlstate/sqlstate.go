// Package sqlstate decides from the code of an error whether the handler or the database caused it.
package sqlstate

import (
	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// Callers handle these SQLSTATEs one by one.
const (
	DivisionByZero        = "22012"
	InFailedTransaction   = "25P02"
	SerializationFailure  = "40001"
	InsufficientPrivilege = "42501"
	UndefinedFunction     = "42883"
	UndefinedTable        = "42P01"
	LockNotAvailable      = "55P03"

	featureNotSupported = "0A000"
)

const (
	handler  = idempotency.FaultHandler
	database = idempotency.FaultDatabase
	unclear  = idempotency.FaultUnclear
)

// faults says who causes the errors of each class in appendix A of PostgreSQL's manual. A code that differs from its class
// follows it. An error is the database's if the same transaction may succeed later.
var faults = map[string]idempotency.Fault{
	"00":    handler,  // Successful Completion
	"01":    handler,  // Warning
	"02":    handler,  // No Data
	"03":    handler,  // SQL Statement Not Yet Complete
	"08":    database, // Connection Exception
	"08P01": unclear,  // protocol violation: a wrong number of arguments, or PgBouncer has lost its server
	"09":    handler,  // Triggered Action Exception
	"0A":    handler,  // Feature Not Supported; see [isStalePlan]
	"0B":    handler,  // Invalid Transaction Initiation
	"0F":    handler,  // Locator Exception
	"0L":    handler,  // Invalid Grantor
	"0P":    handler,  // Invalid Role Specification
	"0Z":    handler,  // Diagnostics Exception
	"10":    handler,  // XQuery Error
	"20":    handler,  // Case Not Found
	"21":    handler,  // Cardinality Violation
	"22":    handler,  // Data Exception
	"23":    handler,  // Integrity Constraint Violation
	"24":    handler,  // Invalid Cursor State
	"25":    handler,  // Invalid Transaction State
	"25006": database, // read-only transaction: the server has become a standby
	"25P03": database, // idle-in-transaction timeout: the consumer's host stood still
	"25P04": database, // transaction timeout
	"26":    database, // Invalid SQL Statement Name: a pooler or DEALLOCATE has dropped a prepared statement
	"27":    handler,  // Triggered Data Change Violation
	"28":    handler,  // Invalid Authorization Specification
	"2B":    handler,  // Dependent Privilege Descriptors Still Exist
	"2D":    handler,  // Invalid Transaction Termination
	"2F":    handler,  // SQL Routine Exception
	"34":    handler,  // Invalid Cursor Name
	"38":    handler,  // External Routine Exception
	"39":    handler,  // External Routine Invocation Exception
	"3B":    handler,  // Savepoint Exception
	"3D":    handler,  // Invalid Catalog Name
	"3F":    handler,  // Invalid Schema Name
	"40":    database, // Transaction Rollback: deadlocks and serialization failures
	"42":    handler,  // Syntax Error or Access Rule Violation
	"44":    handler,  // WITH CHECK OPTION Violation
	"53":    database, // Insufficient Resources
	"53400": unclear,  // configuration limit exceeded: a statement needs larger temporary files than temp_file_limit
	"54":    handler,  // Program Limit Exceeded
	"55":    handler,  // Object Not In Prerequisite State
	"55P03": database, // lock not available
	"57":    database, // Operator Intervention
	"57014": unclear,  // query cancelled: the statement timeout, because of a lock or of a slow statement
	"58":    database, // System Error
	"72":    database, // Snapshot Failure
	"F0":    database, // Configuration File Error
	"HV":    handler,  // Foreign Data Wrapper Error
	"P0":    handler,  // PL/pgSQL Error
	"XX":    unclear,  // Internal Error
}

// Of returns the code of an error, or "".
func Of(err error) string {
	if state := drivers.PostgreSQLState(err); state != "" {
		return state
	}
	number, state := drivers.MySQLCode(err)
	if number != 0 && state == "" {
		return mysqlState(number)
	}
	return state
}

// IsDataException reports whether the database cannot store a value, for example because of its encoding.
func IsDataException(err error) bool { return class(Of(err)) == "22" }

// SuggestsDirtySession reports whether an earlier handler may have caused an error. It may have left a role, a search path or a temporary
// table on the session.
func SuggestsDirtySession(err error) bool {
	switch class(Of(err)) {
	// These classes cover the state of the transaction, schema names, and other names and privileges.
	case "25", "3F", "42":
		return true
	}
	return false
}

// Fault returns who caused an error. Errors without a code are the handler's.
func Fault(err error) idempotency.Fault {
	if fault, ok := vitessFault(err); ok {
		return fault
	}
	number, _ := drivers.MySQLCode(err)
	if fault, ok := mysqlFaults[number]; ok {
		return fault
	}
	code := Of(err)
	if fault, ok := faults[code]; ok {
		return fault
	}
	if code == featureNotSupported && isStalePlan(err) {
		return database
	}
	return faults[class(code)]
}

func class(code string) string { return code[:min(2, len(code))] }

// isStalePlan reports whether a statement failed because its table has changed since it was prepared. The next attempt
// prepares it again. The code stands for many other errors, and the text depends on the server's language. So this looks at
// the name of the function in the server.
func isStalePlan(err error) bool { return drivers.PostgreSQLRoutine(err) == "RevalidateCachedQuery" }

// IsLockTimeout reports whether PostgreSQL or MySQL has given up waiting for a lock.
func IsLockTimeout(err error) bool {
	number, _ := drivers.MySQLCode(err)
	return number == LockWaitTimeout || Of(err) == LockNotAvailable
}
