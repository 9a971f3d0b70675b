package goldentest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"io"
	"maps"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Server stands in for a database, and only records its statements.
type Server struct {
	DB *sql.DB

	t       *testing.T
	answers Answers
	sent    []string
}

// Answers maps a part of a query to its only row, or to a row that holds an error. The longest part that matches wins. Other
// queries return no row.
type Answers map[string][]driver.Value

// MySQLError has the name and the field by which the library knows errors of MySQL.
type MySQLError struct{ Number uint16 }

func (MySQLError) Error() string { return "error of MySQL" }

// SQLiteError has the field by which the library knows errors of SQLite.
type SQLiteError struct{ Code int }

func (SQLiteError) Error() string { return "error of SQLite" }

// NewServer returns a server that answers the checks of a start, with the tables in schema "shop". If the name of the dialect begins
// with "vitess", it is vtgate, and with "vitess_sharded" its keyspace has shards.
func NewServer(t *testing.T, dialect string) *Server {
	t.Helper()
	s := &Server{t: t, answers: Answers{
		"select database()":          {"shop"},
		"select @@transaction_mode":  {MySQLError{Number: 1193}},
		"select @@transaction_isol":  {"REPEATABLE-READ"},
		"show vschema keyspaces":     {"shop", dialect == "vitess_sharded", "", ""},
		"'search_path'":              {"shop", true, false, true, false, true, true, true, ""},
		"select pg_try_advisory":     {true},
		"select quote_ident($1)":     {"shop."},
		"to_regclass('pg_dist_parti": {true},
		"from pg_dist_partition":     {false, true, true, true},
		"from pg_dist_node":          {true},
	}}
	if strings.HasPrefix(dialect, "vitess") {
		s.Answer(Answers{"select @@transaction_mode": {"MULTI", "OLTP", true}})
	}
	s.SetVersion(0)
	s.DB = sql.OpenDB(session{s})
	t.Cleanup(func() { require.NoError(t, s.DB.Close()) })
	return s
}

// newest is above all real versions.
const newest = 1000

// SetVersion sets the version of all tables, or 0 for none. It lasts until a statement creates something.
func (s *Server) SetVersion(version int) {
	s.Answer(Answers{
		"pg_is_in_recovery()":  {"shop.", version > 0, version > 0, version, false, false, ""},
		"max(version)":         {version},
		"select table_comment": {""},
	})
}

// Answer adds or replaces answers.
func (s *Server) Answer(answers Answers) { maps.Copy(s.answers, answers) }

// session is the connector, the connection, the transaction and the result of package driver.
type session struct{ *Server }

func (s session) Connect(context.Context) (driver.Conn, error) { return s, nil }
func (session) Driver() driver.Driver                          { return nil }
func (session) Prepare(string) (driver.Stmt, error)            { return nil, errors.ErrUnsupported }
func (session) Close() error                                   { return nil }
func (s session) Begin() (driver.Tx, error)                    { return s, nil }
func (session) Commit() error                                  { return nil }
func (session) Rollback() error                                { return nil }
func (session) LastInsertId() (int64, error)                   { return 1, nil }
func (session) RowsAffected() (int64, error)                   { return 1, nil }

func (s session) BeginTx(context.Context, driver.TxOptions) (driver.Tx, error) { return s, nil }

func (s session) ExecContext(_ context.Context, text string, _ []driver.NamedValue) (driver.Result, error) {
	s.sent = append(s.sent, text)
	if strings.Contains(text, "create ") {
		s.SetVersion(newest)
	}
	return s, nil
}

func (s session) QueryContext(_ context.Context, text string, _ []driver.NamedValue) (driver.Rows, error) {
	s.sent = append(s.sent, text)
	var longest string
	for part := range s.answers {
		if strings.Contains(text, part) && len(part) > len(longest) {
			longest = part
		}
	}
	for _, value := range s.answers[longest] {
		if err, ok := value.(error); ok {
			return nil, err
		}
	}
	return &rows{s.answers[longest]}, nil
}

type rows struct{ next []driver.Value }

func (r *rows) Columns() []string { return make([]string, len(r.next)) }
func (*rows) Close() error        { return nil }

func (r *rows) Next(to []driver.Value) error {
	if r.next == nil {
		return io.EOF
	}
	copy(to, r.next)
	r.next = nil
	return nil
}
