package sqlstate

import "github.com/watermill-idempotency/idempotency/internal/database/drivers"

// IsRowRejected reports whether a column's type, a constraint or a trigger refused a change to a
// row. The same statement may well succeed for other rows.
func IsRowRejected(err error) bool {
	const (
		classConstraintViolation = "23"
		classSignal              = "45"
		classLimitExceeded       = "54"
		classPLpgSQL             = "P0"

		// MySQL has no specific SQLSTATE for this error.
		mysqlCheckViolated = 3819

		sqliteTooBig     = 18
		sqliteConstraint = 19
	)

	switch class(Of(err)) {
	case classDataException, classConstraintViolation, classSignal, classLimitExceeded, classPLpgSQL:
		return true
	}

	number, _ := drivers.MySQLCode(err)
	code := drivers.SQLiteCode(err)
	return number == mysqlCheckViolated || code == sqliteTooBig || code == sqliteConstraint
}

// IsDenied reports whether the role lacks a privilege on a table.
func IsDenied(err error) bool {
	number, _ := drivers.MySQLCode(err)
	return number == Denied || Of(err) == InsufficientPrivilege
}
