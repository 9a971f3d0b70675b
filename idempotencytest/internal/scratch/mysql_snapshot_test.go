package scratch

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestFailedMySQLRestoreRollsBack(t *testing.T) {
	t.Parallel()

	server := &fakeMySQL{}
	m := server.open(t)
	m.tables = []mysqlTable{{name: "stock", columnList: "`n`"}}

	require.ErrorIs(t, m.Restore(SameIDs), errUnreadableTable)
	require.Equal(t, []string{"begin", "rollback"}, server.executed)
}

// The level has to be explicit, since a server's default may be Read Committed.
func TestFailedMySQLReadEndsItsSnapshot(t *testing.T) {
	t.Parallel()

	server := &fakeMySQL{}
	m := server.open(t)
	m.tables = []mysqlTable{{name: "stock", columnList: "`n`"}}

	_, err := m.Read()

	require.ErrorIs(t, err, errUnreadableTable)
	require.Equal(t, []string{"begin Repeatable Read", "rollback"}, server.executed)
}

func TestKillingMySQLSessionsPausesAndGivesUp(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		startedAt := time.Now()
		slow := &fakeMySQL{sessionPolls: 3}
		require.NoError(t, slow.open(t).killSessions())
		require.Positive(t, time.Since(startedAt))

		stuck := &fakeMySQL{sessionPolls: 100_000}
		require.ErrorContains(t, stuck.open(t).killSessions(), "sessions [7] are still connected to")
	})
}

var errUnreadableTable = errors.New("the table cannot be read")

// fakeMySQL is a connector and its only connection. It lists sessions, and fails any other query.
type fakeMySQL struct {
	driver.Connector
	driver.Conn
	driver.Tx

	// sessionPolls is how many more times the process list contains a session.
	sessionPolls int

	executed []string
}

func (f *fakeMySQL) open(t *testing.T) *mysql {
	t.Helper()

	m := &mysql{ctx: t.Context(), db: sql.OpenDB(f)}
	t.Cleanup(func() { require.NoError(t, m.Close()) })
	return m
}

func (f *fakeMySQL) Connect(context.Context) (driver.Conn, error) { return f, nil }
func (f *fakeMySQL) Close() error                                 { return nil }

func (f *fakeMySQL) BeginTx(_ context.Context, options driver.TxOptions) (driver.Tx, error) {
	f.executed = append(f.executed, "begin "+sql.IsolationLevel(options.Isolation).String())
	return f, nil
}

func (f *fakeMySQL) Rollback() error {
	f.executed = append(f.executed, "rollback")
	return nil
}

func (f *fakeMySQL) ExecContext(_ context.Context, query string, _ []driver.NamedValue) (driver.Result, error) {
	f.executed = append(f.executed, query)
	return driver.ResultNoRows, nil
}

func (f *fakeMySQL) QueryContext(_ context.Context, query string, _ []driver.NamedValue) (driver.Rows, error) {
	if !strings.Contains(query, "processlist") {
		return nil, errUnreadableTable
	}

	rows := &sessionRows{hasNext: f.sessionPolls > 0}
	f.sessionPolls--
	return rows, nil
}

type sessionRows struct {
	hasNext bool
}

func (r *sessionRows) Columns() []string { return []string{"id"} }
func (r *sessionRows) Close() error      { return nil }

func (r *sessionRows) Next(dest []driver.Value) error {
	if !r.hasNext {
		return io.EOF
	}

	r.hasNext = false
	dest[0] = "7"
	return nil
}
