package sqlstate

import "github.com/watermill-idempotency/idempotency/internal/database/drivers"

// IsRowRejected reports whether a column's type, a constraint or a trigger refused a change to a
// row. The same statement may well succeed for other rows.
func IsRowRejected(err error) bool {
	const (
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

// IsDataRejected is like [IsRowRejected], but also covers a subquery or upsert that matches too many
// rows, and a view that refuses a row.
func IsDataRejected(err error) bool {
	errClass := class(Of(err))
	return IsRowRejected(err) || errClass == classCardinalityViolation || errClass == classCheckOptionViolation
}

// IsViolation reports whether a statement broke a constraint, or a rule that's written in PL/pgSQL.
func IsViolation(err error) bool {
	errClass := class(Of(err))
	return errClass == classConstraintViolation || errClass == classPLpgSQL
}

// MayComeFromRace reports whether a statement may have been rejected because another transaction
// changed a row after the handler had checked it. That includes a check constraint, such as one
// that keeps a stock level from going negative.
func MayComeFromRace(err error) bool {
	return IsViolation(err) && Of(err) != notNullViolation
}

// IsDenied reports whether the role lacks a privilege on a table.
func IsDenied(err error) bool {
	number, _ := drivers.MySQLCode(err)
	return number == Denied || Of(err) == InsufficientPrivilege
}
