// Package sqlstate uses an error's code to decide whether the handler or the database caused it.
// The database is at fault if the same transaction could succeed later.
package sqlstate

import (
	"errors"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// These are the SQLSTATEs that are checked for individually.
const (
	DivisionByZero        = "22012"
	ForeignKeyViolation   = "23503"
	InFailedTransaction   = "25P02"
	SerializationFailure  = "40001"
	DeadlockDetected      = "40P01"
	InsufficientPrivilege = "42501"
	UndefinedFunction     = "42883"
	UndefinedTable        = "42P01"
	LockNotAvailable      = "55P03"

	featureNotSupported        = "0A000"
	notNullViolation           = "23502"
	configurationLimitExceeded = "53400"
	limitExceeded              = "54000"
	queryCanceled              = "57014"
	generalError               = "HY000"
)

// These are the SQLSTATE classes that are checked for individually.
const (
	classCardinalityViolation    = "21"
	classDataException           = "22"
	classConstraintViolation     = "23"
	classInvalidTransactionState = "25"
	classInvalidSchemaName       = "3F"
	classSyntaxOrAccessRule      = "42"
	classCheckOptionViolation    = "44"
	classSignal                  = "45"
	classLimitExceeded           = "54"
	classPLpgSQL                 = "P0"
)

// These short names keep the tables in this package readable.
const (
	handler  = idempotency.FaultHandler
	database = idempotency.FaultDatabase
	unclear  = idempotency.FaultUnclear
)

// faults classifies every SQLSTATE class in appendix A of the PostgreSQL manual. The five-character
// entries are exceptions to their class.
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
	"25P03": database, // idle-in-transaction timeout: the consumer's host stalled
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
	"57014": unclear,  // query canceled: the statement timeout, because of a lock or a slow statement
	"58":    database, // System Error
	"72":    database, // Snapshot Failure
	"F0":    database, // Configuration File Error
	"HV":    handler,  // Foreign Data Wrapper Error
	"P0":    handler,  // PL/pgSQL Error
	"XX":    unclear,  // Internal Error
}

// Fault classifies a PostgreSQL, MySQL or Vitess error, using the most specific rule that matches.
// An error without a known code is blamed on the handler.
func Fault(err error) idempotency.Fault {
	if fault, ok := vitessFault(err); ok {
		return fault
	}

	number, _ := drivers.MySQLCode(err)
	if fault, ok := mysqlFaults[number]; ok {
		return fault
	}

	if IsCopyAborted(err) {
		// The source may have been reading from another database.
		if source, ok := errors.AsType[*CopySourceError](err); ok {
			return Fault(source.Cause)
		}
		return handler
	}

	code := Of(err)
	if code == configurationLimitExceeded && isRaised(err) {
		return handler
	}
	if fault, ok := faults[code]; ok {
		return fault
	}
	if code == featureNotSupported && isStalePlan(err) {
		return database
	}

	if fault, ok := faults[class(code)]; ok {
		return fault
	}
	return handler
}

// Of returns the SQLSTATE of a PostgreSQL or MySQL error, or "" for other errors.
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

// IsDataException reports whether the database cannot store a value, for example because of its
// encoding.
func IsDataException(err error) bool {
	return class(Of(err)) == classDataException
}

// SuggestsDirtySession reports whether err could be caused by state that an earlier handler left on
// the connection, such as a role, a search path or a temporary table.
func SuggestsDirtySession(err error) bool {
	switch class(Of(err)) {
	case classInvalidTransactionState, classInvalidSchemaName, classSyntaxOrAccessRule:
		return true
	default:
		return false
	}
}

// IsLockTimeout reports whether PostgreSQL or MySQL has given up waiting for a lock.
func IsLockTimeout(err error) bool {
	number, _ := drivers.MySQLCode(err)
	return number == LockWaitTimeout || Of(err) == LockNotAvailable
}

// IsCopyAborted reports whether the client gave up on a COPY, as pgx does if it can't read or encode
// a row. PostgreSQL reports that with the same SQLSTATE as a timeout.
func IsCopyAborted(err error) bool {
	return Of(err) == queryCanceled && drivers.PostgreSQLRoutine(err) == "CopyGetData"
}

// CopySourceError is the error of a COPY whose source has failed.
type CopySourceError struct {
	// Response is the driver's error, which normally quotes Cause.
	Response error

	// Cause is the source's own error.
	Cause error
}

func (e *CopySourceError) Error() string {
	return e.Response.Error()
}

// Unwrap puts Response first, so that its SQLSTATE is the one that [Of] finds.
func (e *CopySourceError) Unwrap() []error {
	return []error{e.Response, e.Cause}
}

// class returns the class of a SQLSTATE, which is its first two characters.
func class(code string) string {
	return code[:min(2, len(code))]
}

// isStalePlan reports whether a prepared statement failed because its table has changed, which the
// next attempt fixes by preparing it again. Many other errors share the SQLSTATE, and the message
// depends on the server's language, so this checks which server function raised the error.
func isStalePlan(err error) bool {
	return drivers.PostgreSQLRoutine(err) == "RevalidateCachedQuery"
}
