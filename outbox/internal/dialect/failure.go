package dialect

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

func (p postgreSQL) FailureWriter() outboxes.FailureWriter {
	return outboxes.NewFailureWriter(tables.PostgreSQL{}, p.table, false)
}

func (m mySQL) FailureWriter() outboxes.FailureWriter {
	return outboxes.NewFailureWriter(tables.MySQL{}, m.table, false)
}

func (v vitess) FailureWriter() outboxes.FailureWriter {
	return outboxes.NewFailureWriter(v.session, v.table, v.isSharded)
}

func (s *sqlite) FailureWriter() outboxes.FailureWriter {
	return outboxes.NewFailureWriter(tables.SQLite{}, s.table, false)
}

func (postgreSQL) FailureSession(conn *sql.Conn) outboxes.Session {
	return postgreSQLFailureSession{conn: conn}
}

func (mySQL) FailureSession(conn *sql.Conn) outboxes.Session {
	return mySQLFailureSession{conn: conn}
}

func (s *sqlite) FailureSession(conn *sql.Conn) outboxes.Session {
	return sqliteFailureSession{outbox: s, conn: conn}
}

type postgreSQLFailureSession struct {
	conn *sql.Conn
}

func (s postgreSQLFailureSession) Exec(ctx context.Context, statement string, args ...any) error {
	_, err := s.conn.ExecContext(ctx, statement, args...)
	return err
}

func (s postgreSQLFailureSession) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	return s.conn.QueryContext(ctx, query, args...)
}

// mySQLFailureSession follows the rules for statements described at [mySQL].
type mySQLFailureSession struct {
	conn *sql.Conn
}

func (s mySQLFailureSession) Exec(ctx context.Context, statement string, args ...any) error {
	return execute(ctx, s.conn, tables.Bind(statement, args...))
}

func (s mySQLFailureSession) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	return s.conn.QueryContext(ctx, tables.Bind(query, args...))
}

// sqliteFailureSession follows the rules for statements described at [sqlite].
type sqliteFailureSession struct {
	outbox *sqlite
	conn   *sql.Conn
}

func (s sqliteFailureSession) Exec(ctx context.Context, statement string, args ...any) error {
	return s.outbox.execWrite(ctx, s.conn, statement, args...)
}

func (s sqliteFailureSession) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	return s.conn.QueryContext(context.WithoutCancel(ctx), query, args...)
}
