package outboxes

import (
	"errors"
	"fmt"
	"regexp"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// These error codes supplement the ones in package sqlstate.
const (
	postgreSQLUndefinedSchema = "3F000"
	mySQLNoColumn             = 1054
	mySQLColumnDenied         = 1143
)

// notInVSchema matches the error for a table that vtgate doesn't know, which has no code of its own.
var notInVSchema = regexp.MustCompile(`table idempotency_\w+ not found`)

// isRuledOutBy reports whether a failed read shows that the table isn't one of the store's outboxes
// after all.
func (o outbox) isRuledOutBy(err error) bool {
	belongsToOtherService := isDenied(err) && !o.isInStoreSchema
	return isMissing(err) || belongsToOtherService
}

// readError returns the error to report for a failed read of the outbox.
func (o outbox) readError(err error) error {
	if isDenied(err) {
		err = fmt.Errorf("%w; grant SELECT on the table", ErrNoAccess)
	}
	return tables.WrapError("read outbox "+o.name(), err)
}

// isMissing reports whether err means that the table has been dropped since it was discovered, or
// doesn't have an outbox's columns.
func isMissing(err error) bool {
	// SQLite reports both cases with its generic error code.
	if drivers.SQLiteCode(err) == sqlstate.SQLiteError {
		return true
	}

	state := drivers.PostgreSQLState(err)
	if state == sqlstate.UndefinedTable || state == postgreSQLUndefinedSchema {
		return true
	}

	code, _ := drivers.MySQLCode(err)
	return code == sqlstate.NoTable || code == sqlstate.NoDatabase || code == mySQLNoColumn ||
		err != nil && notInVSchema.MatchString(err.Error())
}

// isDenied reports whether err means that the role lacks a privilege.
func isDenied(err error) bool {
	if errors.Is(err, ErrNoAccess) || drivers.PostgreSQLState(err) == sqlstate.InsufficientPrivilege {
		return true
	}

	code, _ := drivers.MySQLCode(err)
	return code == sqlstate.Denied || code == mySQLColumnDenied
}
