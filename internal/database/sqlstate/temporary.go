package sqlstate

import (
	"context"
	"errors"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// IsTemporary reports whether one of the library's own statements failed for a reason that usually
// goes away by itself, such as a lost connection, a timeout or an overloaded server.
//
// Don't use it on a handler's errors, where a network error may come from another service.
func IsTemporary(err error) bool {
	if IsTimeout(err) {
		return true
	}

	switch number, _ := drivers.MySQLCode(err); number {
	case 1290, 1836, 1874, 1881, 3989: // The server or schema is read-only.
		return false
	case 2013: // A proxy has lost its server.
		return true
	}

	switch Of(err) {
	case "":
		return isInterrupted(err)
	case "25006", "26000": // The session is read-only, or a pooler drops prepared statements.
		return false
	case "08P01": // PgBouncer has lost its server. It also uses this code for a failed login.
		return true
	default:
		return Fault(err) == database
	}
}

// IsTimeout reports whether PostgreSQL or MySQL ended a statement because of a lock timeout, a
// statement timeout or a request to cancel it.
func IsTimeout(err error) bool {
	const (
		queryInterrupted = 1317
		maxStatementTime = 1969
		maxExecutionTime = 3024
	)

	switch number, _ := drivers.MySQLCode(err); number {
	case queryInterrupted, maxStatementTime, maxExecutionTime:
		return true
	default:
		return Of(err) == queryCanceled || IsLockTimeout(err)
	}
}

// isInterrupted is [IsTemporary] for errors that have no SQLSTATE.
func isInterrupted(err error) bool {
	// The code alone has to decide, because every error of ncruces/go-sqlite3 is a net.Error.
	if code := drivers.SQLiteCode(err); code != 0 {
		return code == SQLiteBusy || code == sqliteLocked || code == sqliteInterrupt
	}

	isCanceled := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
	return isCanceled || drivers.IsConnectionError(err)
}
