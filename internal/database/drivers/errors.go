package drivers

import (
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"net"
	"reflect"
	"strings"
)

// These are the PostgreSQL SQLSTATEs that this package checks for.
const (
	inFailedTransaction = "25P02"
	deadlockDetected    = "40P01"
	queryCanceled       = "57014"
)

// These letters identify the fields of an error in PostgreSQL's wire protocol.
const (
	fieldSQLState = 'C'
	fieldRoutine  = 'R'
)

// postgresError is implemented by errors from pgx and lib/pq.
type postgresError interface {
	SQLState() string
}

// oldPQError is implemented by errors from lib/pq, which had no SQLState method before v1.10.6.
type oldPQError interface {
	Get(letter byte) string
}

// bunError is implemented by errors from bun's pgdriver.
type bunError interface {
	Field(letter byte) string
}

// PostgreSQLState returns the SQLSTATE of a pgx, lib/pq or pgdriver error, or "" for other errors.
func PostgreSQLState(err error) string {
	var pgErr postgresError
	if errors.As(err, &pgErr) {
		return pgErr.SQLState()
	}
	return protocolField(err, fieldSQLState)
}

// PostgreSQLRoutine returns the name of the function in PostgreSQL's source code that raised err,
// or "" if it's unknown.
func PostgreSQLRoutine(err error) string {
	var pgErr postgresError
	if errors.As(err, &pgErr) {
		if routine := structField(pgErr, "Routine"); routine.Kind() == reflect.String {
			return routine.String()
		}
	}
	return protocolField(err, fieldRoutine)
}

// ClosesAfter reports whether err makes the driver close an otherwise healthy connection. pgdriver
// does that when a statement runs in an aborted transaction or is canceled by the server.
func ClosesAfter(err error) bool {
	state := bunField(err, fieldSQLState)
	return state == inFailedTransaction || state == queryCanceled
}

// protocolField returns a field of a lib/pq or pgdriver error, or "" for other errors.
func protocolField(err error, letter byte) string {
	var pqErr oldPQError
	if errors.As(err, &pqErr) {
		return pqErr.Get(letter)
	}
	return bunField(err, letter)
}

func bunField(err error, letter byte) string {
	var bunErr bunError
	if !errors.As(err, &bunErr) {
		return ""
	}
	return bunErr.Field(letter)
}

// MySQLCode returns the error number and SQLSTATE of a go-sql-driver/mysql error, or zero values
// for other errors. Driver versions before 1.7 don't report the SQLSTATE.
func MySQLCode(err error) (number uint64, state string) {
	for _, cause := range Causes(err) {
		numberField := structField(cause, "Number")
		stateField := structField(cause, "SQLState")
		if numberField.Kind() != reflect.Uint16 {
			continue
		}

		if stateField.Kind() == reflect.Array && !stateField.IsZero() {
			return numberField.Uint(), fmt.Sprintf("%s", stateField.Interface())
		}

		// Without a SQLSTATE, only the type's name shows that the error is the driver's.
		if reflect.Indirect(reflect.ValueOf(cause)).Type().Name() == "MySQLError" {
			return numberField.Uint(), ""
		}
	}
	return 0, ""
}

// SQLiteCode returns the primary result code of a SQLite error, or 0 for other errors.
func SQLiteCode(err error) int {
	// The primary code is the low byte of an extended result code.
	const primaryCodeMask = 0xff

	for _, cause := range Causes(err) {
		code := findSQLiteCode(cause)
		if code.CanInt() {
			return int(code.Int()) & primaryCodeMask
		}
		if code.CanUint() {
			return int(code.Uint()) & primaryCodeMask //nolint:gosec // A code has at most 32 bits.
		}
	}
	return 0
}

// findSQLiteCode returns the value that may hold err's result code, or the zero Value. Depending on
// the driver, the code comes from a method or a field, or is the error itself.
func findSQLiteCode(err error) reflect.Value {
	if code := callChain(err, methodCode); code != nil {
		return reflect.ValueOf(code)
	}
	if code := structField(err, "Code"); code.IsValid() {
		return code
	}

	// Only the package name distinguishes a bare code from other numeric errors, such as a
	// connection reset or a TLS alert.
	if strings.Contains(reflect.TypeOf(err).String(), "sqlite") {
		return reflect.ValueOf(err)
	}
	return reflect.Value{}
}

// IsDeadlock reports whether PostgreSQL, MySQL or MariaDB ended a transaction because of a
// deadlock.
func IsDeadlock(err error) bool {
	const mysqlDeadlock = 1213

	number, _ := MySQLCode(err)
	return number == mysqlDeadlock || IsPostgreSQLDeadlock(err)
}

// IsPostgreSQLDeadlock is like [IsDeadlock], but only for PostgreSQL. Deadlocks are more expensive
// there, because the server takes a second to detect one.
func IsPostgreSQLDeadlock(err error) bool {
	return PostgreSQLState(err) == deadlockDetected
}

// IsConnectionError reports whether err is one of the ways in which a driver or database/sql says
// that a connection broke or couldn't be made.
func IsConnectionError(err error) bool {
	// database/sql ends a transaction by itself when it gives up the connection.
	sentinels := []error{io.EOF, io.ErrUnexpectedEOF, driver.ErrBadConn, sql.ErrConnDone, sql.ErrTxDone}
	for _, sentinel := range sentinels {
		if errors.Is(err, sentinel) {
			return true
		}
	}

	// Without importing their drivers, mysql.ErrInvalidConn and pgconn.ErrConnClosed can only be
	// recognized by their text.
	for _, cause := range Causes(err) {
		if text := cause.Error(); text == "invalid connection" || text == "conn closed" {
			return true
		}
	}

	_, isNetError := errors.AsType[net.Error](err)
	return isNetError
}

// Causes returns err and every error that it wraps or joins, in the order that [errors.As] visits
// them.
func Causes(err error) []error {
	var all []error
	for ; err != nil; err = errors.Unwrap(err) {
		all = append(all, err)

		if joined, ok := err.(interface{ Unwrap() []error }); ok {
			for _, part := range joined.Unwrap() {
				all = append(all, Causes(part)...)
			}
		}
	}
	return all
}
