package sqlstate_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"net"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// numberedError has the fields of the MySQL driver's error.
type numberedError struct {
	Number   uint16
	SQLState [5]byte
}

func (e *numberedError) Error() string { return fmt.Sprint("error ", e.Number) }

// sqliteNetError is a net.Error, like every error of ncruces/go-sqlite3.
type sqliteNetError struct{ sqliteError }

func (sqliteNetError) Timeout() bool   { return false }
func (sqliteNetError) Temporary() bool { return false }

func TestKindsOfErrors(t *testing.T) {
	t.Parallel()
	pg := func(code string) error { return &pgconn.PgError{Code: code} }
	mysql := func(number uint16, state string) error { return &numberedError{number, [5]byte([]byte(state))} }
	sqlite := func(code int) error { return sqliteNetError{sqliteError{code}} }

	for kind, errs := range map[string][]error{
		"timeout": {
			pg("55P03"), pg("57014"),
			mysql(1205, "HY000"), mysql(1317, "70100"), mysql(1969, "70100"), mysql(3024, "HY000"),
		},
		"temporary": {
			pg("08006"), pg("40001"), pg("53100"), pg("57P01"),
			mysql(1040, "08004"), mysql(1213, "40001"), mysql(2013, "HY000"),
			sqlite(5), sqlite(6), sqlite(9), sqlite(517),
			io.ErrUnexpectedEOF, driver.ErrBadConn, sql.ErrConnDone, sql.ErrTxDone, context.DeadlineExceeded,
			errors.New("invalid connection"), &net.OpError{Op: "dial", Err: errors.New("refused")},
		},
		"rejected": {
			pg("22P02"), pg("23514"), pg("54000"), pg("P0001"),
			mysql(1406, "22001"), mysql(1451, "23000"), mysql(1644, "45000"), mysql(3819, "HY000"),
			sqlite(18), sqlite(19), sqlite(1811),
		},
		"denied": {pg("42501"), mysql(1142, "42000")},
		"other": {
			pg("25006"), pg("42P01"), pg("XX000"),
			mysql(1290, "HY000"), mysql(1836, "HY000"), mysql(1874, "HY000"), mysql(1881, "HY000"), mysql(3989, "HY000"),
			mysql(1064, "42000"), mysql(1146, "42S02"),
			sqlite(1), sqlite(8), sqlite(11),
			errors.New("invalid connection string"),
		},
	} {
		for _, cause := range errs {
			err := fmt.Errorf("statement: %w", cause)

			require.Equal(t, kind == "timeout", sqlstate.IsTimeout(err), "%v", err)
			require.Equal(t, kind == "timeout" || kind == "temporary", sqlstate.IsTemporary(err), "%v", err)
			require.Equal(t, kind == "rejected", sqlstate.IsRowRejected(err), "%v", err)
			require.Equal(t, kind == "denied", sqlstate.IsDenied(err), "%v", err)
		}
	}
}

func TestServerLimitsAreToldFromLargeValues(t *testing.T) {
	t.Parallel()
	raisedBy := func(routine string) error { return &pgconn.PgError{Code: "54000", Routine: routine} }
	numbered := func(number uint16) error { return &numberedError{number, [5]byte([]byte("HY000"))} }

	for _, err := range []error{
		raisedBy("GetNewTransactionId"), raisedBy("GetNewMultiXactId"), raisedBy("mdextend"), raisedBy(""),
		numbered(1038), numbered(1197),
	} {
		require.True(t, sqlstate.MayBeServerLimit(err), "%#v", err)
	}

	for _, err := range []error{
		raisedBy("_bt_check_third_page"), raisedBy("index_form_tuple_context"), raisedBy("make_tsvector"), raisedBy("exec_stmt_raise"),
		&pgconn.PgError{Code: "54001"}, numbered(1406), errors.New("54000"),
	} {
		require.False(t, sqlstate.MayBeServerLimit(err), "%#v", err)
	}
}
