package drivers

import (
	"errors"
	"fmt"
	"reflect"
	"strings"
)

// postgresError is what the errors of pgx and lib/pq have in common.
type postgresError interface{ SQLState() string }

// bunError is an error of bun's pgdriver. Its fields have the letters of PostgreSQL's protocol.
type bunError interface{ Field(letter byte) string }

// PostgreSQLState returns the SQLSTATE of an error of pgx, lib/pq or pgdriver, or "".
func PostgreSQLState(err error) string {
	var e postgresError
	if errors.As(err, &e) {
		return e.SQLState()
	}
	return bunField(err, 'C')
}

// PostgreSQLRoutine returns the name of the server's function that raised an error, or "".
func PostgreSQLRoutine(err error) string {
	var e postgresError
	if errors.As(err, &e) {
		if routine := field(e, "Routine"); routine.Kind() == reflect.String {
			return routine.String()
		}
	}
	return bunField(err, 'R')
}

// ClosesAfter reports whether the driver has closed a healthy connection because of err. pgdriver does so after a statement in an
// aborted transaction, and after one that the server has cancelled.
func ClosesAfter(err error) bool {
	state := bunField(err, 'C')
	return state == "25P02" || state == "57014"
}

func bunField(err error, letter byte) string {
	var e bunError
	if !errors.As(err, &e) {
		return ""
	}
	return e.Field(letter)
}

// MySQLCode returns the number and the SQLSTATE of an error of go-sql-driver/mysql, or 0 and "". Before version 1.7, the driver
// drops the SQLSTATE.
func MySQLCode(err error) (number uint64, state string) {
	for _, err := range causes(err) {
		switch n, s := field(err, "Number"), field(err, "SQLState"); {
		case n.Kind() != reflect.Uint16:
		case s.Kind() == reflect.Array && !s.IsZero():
			return n.Uint(), fmt.Sprintf("%s", s.Interface())
		case reflect.Indirect(reflect.ValueOf(err)).Type().Name() == "MySQLError":
			return n.Uint(), ""
		}
	}
	return 0, ""
}

// SQLiteCode returns the primary result code of an error of SQLite, or 0. Drivers have it in a method or a field, or their
// error is the code itself. Only the name of its package distinguishes that from other numbers, such as a reset or an alert of TLS.
func SQLiteCode(err error) int {
	for _, err := range causes(err) {
		var code reflect.Value
		if result := get(err, methodCode); result != nil {
			code = reflect.ValueOf(result)
		} else if value := field(err, "Code"); value.IsValid() {
			code = value
		} else if strings.Contains(reflect.TypeOf(err).String(), "sqlite") {
			code = reflect.ValueOf(err)
		}
		switch {
		case code.CanInt():
			return int(code.Int()) & 0xff
		case code.CanUint():
			return int(code.Uint()) & 0xff //nolint:gosec // A code has 32 bits at most.
		}
	}
	return 0
}

// IsDeadlock reports whether PostgreSQL, MySQL or MariaDB ended a transaction because of a deadlock.
func IsDeadlock(err error) bool {
	const mysqlDeadlock = 1213
	number, _ := MySQLCode(err)
	return number == mysqlDeadlock || IsPostgreSQLDeadlock(err)
}

// IsPostgreSQLDeadlock is [IsDeadlock] for PostgreSQL only. Its deadlocks cost more, because it takes a second to notice one.
func IsPostgreSQLDeadlock(err error) bool { return PostgreSQLState(err) == "40P01" }

// causes returns err and all errors that it wraps or joins, in the order of [errors.As].
func causes(err error) (all []error) {
	for ; err != nil; err = errors.Unwrap(err) {
		all = append(all, err)
		if joined, ok := err.(interface{ Unwrap() []error }); ok {
			for _, err := range joined.Unwrap() {
				all = append(all, causes(err)...)
			}
		}
	}
	return all
}
