package sqlstate

import "github.com/watermill-idempotency/idempotency/internal/database/drivers"

// MayBeServerLimit reports whether a statement may have failed because the server has run out of
// something, so that it can succeed once an operator has stepped in. [Fault] blames these errors on
// the handler, and already recognizes shortages that have codes of their own, such as a full disk.
func MayBeServerLimit(err error) bool {
	const (
		outOfSortMemory    = 1038
		binlogCacheFull    = 1197
		statementCacheFull = 1705
	)

	switch number, _ := drivers.MySQLCode(err); number {
	case outOfSortMemory, binlogCacheFull, statementCacheFull:
		return true
	}

	// PostgreSQL also uses this SQLSTATE for values that are too large, such as an index entry, so
	// only the server function that raised the error tells the two apart.
	if Of(err) != limitExceeded {
		return false
	}

	switch drivers.PostgreSQLRoutine(err) {
	case "GetNewTransactionId", "GetNewMultiXactId":
		// The server needs a vacuum before it can hand out more IDs.
		return true

	case "mdextend", "mdzeroextend", "ReadBuffer_common", "ExtendBufferedRelShared":
		// A table or index has reached its maximum size.
		return true

	case "", "dblink_res_error", "pgfdw_report_error", "pgfdw_report_internal", "ReportResultError":
		// A proxy, dblink, postgres_fdw or Citus has passed the error on without its origin.
		return true

	default:
		return false
	}
}

// IsOutOfIDs reports whether a sequence or an auto-increment column has reached its maximum. That
// looks like bad data, but every insert fails until an operator widens the column.
func IsOutOfIDs(err error) bool {
	const (
		sequenceLimitExceeded = "2200H"

		autoIncrementOutOfRange = 167
		autoIncrementReadFailed = 1467
		sequenceRunOut          = 4084
	)

	number, _ := drivers.MySQLCode(err)
	isMySQL := number == autoIncrementOutOfRange || number == autoIncrementReadFailed || number == sequenceRunOut
	return isMySQL || (Of(err) == sequenceLimitExceeded && !isRaised(err))
}

// isRaised reports whether err comes from RAISE in PL/pgSQL, as when a trigger enforces a quota of
// its own. A bare RAISE, which passes on an error that was caught, keeps the error's origin.
func isRaised(err error) bool {
	return drivers.PostgreSQLRoutine(err) == "exec_stmt_raise"
}
