package sqlstate_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

// TestFault causes errors of as many classes as a server allows.
func TestFault(t *testing.T) {
	t.Parallel()
	const handler, database, unclear = idempotency.FaultHandler, idempotency.FaultDatabase, idempotency.FaultUnclear
	for _, test := range []struct {
		code string
		want idempotency.Fault
		sql  string
	}{
		{"02000", handler, ""},
		{"08000", database, ""},
		{"08P01", unclear, ""},
		{"0A000", handler, "select distinct 1 for update"},
		{"0B000", handler, ""},
		{"0L000", handler, ""},
		{"0P000", handler, ""},
		{"20000", handler, "do $$ begin case 1 when 2 then null; end case; end $$"},
		{"21000", handler, "select (select * from generate_series(1, 2))"},
		{"22012", handler, "select 1/0"},
		{"23514", handler, "create temporary table t (a int check (a > 1)); insert into t values (1)"},
		{"24000", handler, ""},
		{"25P02", handler, ""},
		{"25006", database, "begin read only; create table t ()"},
		{"26000", database, "execute nothing"},
		{"28000", handler, ""},
		{"2BP01", handler, "create temporary table t (a int); create view pg_temp.v as select a from t; drop table t"},
		{"2D000", handler, ""},
		{"2F005", handler, "create function pg_temp.f() returns int language plpgsql as 'begin end'; select pg_temp.f()"},
		{"34000", handler, "fetch nothing"},
		{"38000", handler, ""},
		{"39004", handler, ""},
		{"3B001", handler, "begin; release savepoint nothing"},
		{"3D000", handler, ""},
		{"3F000", handler, "create table nothing.t ()"},
		{"40001", database, ""},
		{"40P01", database, ""},
		{"42P01", handler, "select from nothing"},
		{"42501", handler, "set role pg_monitor; select from pg_authid"},
		{"44000", handler, "create temporary table t (a int); create view pg_temp.v as select a from t where a > 1 with check option; insert into v values (1)"},
		{"53100", database, ""},
		{"53400", unclear, "set temp_file_limit = 0; set work_mem = 64; select count(*) from (select i from generate_series(1, 100000) i order by i) sorted"},
		{"54000", handler, ""},
		{"55000", handler, "create temporary sequence s; select currval('s')"},
		{"55006", handler, "create temporary table t (a int primary key, b int references t deferrable initially deferred); begin; insert into t values (1, 2); truncate t"},
		{"55P02", handler, "set shared_buffers = 1"},
		{"55P03", database, ""},
		{"57014", unclear, "set statement_timeout = 1; select pg_sleep(10)"},
		{"57P01", database, "select pg_terminate_backend(pg_backend_pid())"},
		{"58P01", database, "select pg_read_file('nothing')"},
		{"F0000", database, ""},
		{"HV000", handler, ""},
		{"P0001", handler, "do $$ begin raise exception 'x'; end $$"},
		{"XX000", unclear, ""},
	} {
		t.Run(test.code, func(t *testing.T) {
			t.Parallel()
			conn, err := pgx.Connect(t.Context(), pgtest.URL(t))
			require.NoError(t, err)
			defer func() { _ = conn.Close(t.Context()) }()

			if test.sql == "" { // nothing simple causes it
				test.sql = "do $$ begin raise exception 'x' using errcode = '" + test.code + "'; end $$"
			}
			_, err = conn.Exec(t.Context(), test.sql)

			require.Equal(t, test.code, sqlstate.Of(err), "%v", err)
			require.Equal(t, test.want, sqlstate.Fault(fmt.Errorf("handler: %w", err)))
		})
	}
	require.Equal(t, handler, sqlstate.Fault(nil))
	require.Equal(t, handler, sqlstate.Fault(errors.New("out of paper")))
	require.Equal(t, database, sqlstate.Fault(&pgconn.PgError{Code: "0A000", Routine: "RevalidateCachedQuery"}))
}

// mysqlError has the fields of the driver's error, which this module does not import.
type mysqlError struct {
	Number   uint16
	SQLState [5]byte
}

func (e *mysqlError) Error() string { return fmt.Sprint("Error ", e.Number) }

func TestFaultOfMySQL(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		number uint16
		state  string
		want   idempotency.Fault
	}{
		{1062, "23000", idempotency.FaultHandler},  // duplicate entry
		{1146, "42S02", idempotency.FaultHandler},  // no such table
		{1153, "08S01", idempotency.FaultUnclear},  // packet too large
		{1205, "HY000", idempotency.FaultDatabase}, // lock timeout
		{1213, "40001", idempotency.FaultDatabase}, // deadlock
		{1290, "HY000", idempotency.FaultDatabase}, // read-only
		{1047, "08S01", idempotency.FaultDatabase}, // a node without its cluster
		{1461, "42000", idempotency.FaultDatabase}, // too many prepared statements on the server
		{1364, "HY000", idempotency.FaultHandler},  // a column has no default
	} {
		err := &mysqlError{test.number, [5]byte([]byte(test.state))}

		require.Equal(t, test.want, sqlstate.Fault(fmt.Errorf("insert: %w", err)), test.number)
		require.Equal(t, test.want, sqlstate.Fault(errors.Join(errors.New("handler"), err)), test.number)
	}
}
