package proxy

import (
	"context"
	"database/sql/driver"
	"regexp"
	"sync"
)

// These patterns match SQL that begins or ends a transaction. On MySQL, the library adds "and no
// chain no release" to its COMMIT and ROLLBACK.
var (
	beginsTxSQL = regexp.MustCompile(`(?i)(^|;)\s*(begin|start transaction)\b`)
	endsTxSQL   = regexp.MustCompile(`(?i)(^|;)\s*(commit|end|rollback)( and no chain no release)?\s*(;|$)`)
)

// driverConn is a connection opened through a [Driver]. All its statements pass through
// [driverConn.intercept].
//
// The real connection must implement [driver.ExecerContext], [driver.ConnPrepareContext] and
// [driver.ConnBeginTx], or the methods that need them panic. [driver.QueryerContext] and
// [driver.NamedValueChecker] are optional, since database/sql has a fallback for [driver.ErrSkip].
type driverConn struct {
	driver.Conn

	instance *Instance
	id       int

	// mu guards isClosed and status. It's also held during each use of the real connection, because
	// a crash closes that connection from another goroutine.
	mu       sync.Mutex
	isClosed bool
	status   txStatus
}

var (
	_ driver.ConnBeginTx        = (*driverConn)(nil)
	_ driver.ConnPrepareContext = (*driverConn)(nil)
	_ driver.ExecerContext      = (*driverConn)(nil)
	_ driver.NamedValueChecker  = (*driverConn)(nil)
	_ driver.QueryerContext     = (*driverConn)(nil)
)

// ExecContext implements [driver.ExecerContext]. If there are arguments, it has database/sql
// prepare the statement instead. The MySQL driver would ask for that by default too, but only after
// the statement had been recorded.
func (c *driverConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	if len(args) > 0 {
		return nil, driver.ErrSkip
	}

	return c.interceptExec(query, func() (driver.Result, error) {
		return c.Conn.(driver.ExecerContext).ExecContext(ctx, query, nil)
	})
}

// QueryContext implements [driver.QueryerContext]. Without it, database/sql would prepare every
// query, and MySQL can't prepare one that contains several statements.
func (c *driverConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	queryer, ok := c.Conn.(driver.QueryerContext)
	if !ok || len(args) > 0 {
		return nil, driver.ErrSkip
	}

	return c.interceptQuery(query, func() (driver.Rows, error) {
		return queryer.QueryContext(ctx, query, nil)
	})
}

// PrepareContext implements [driver.ConnPrepareContext].
func (c *driverConn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.isClosed {
		return nil, c.instance.closedErr
	}

	stmt, err := c.Conn.(driver.ConnPrepareContext).PrepareContext(ctx, query)
	if err != nil {
		return nil, err
	}
	return &driverStmt{Stmt: stmt, conn: c, query: query, numInput: stmt.NumInput()}, nil
}

// CheckNamedValue implements [driver.NamedValueChecker].
func (c *driverConn) CheckNamedValue(value *driver.NamedValue) error {
	if checker, ok := c.Conn.(driver.NamedValueChecker); ok {
		return checker.CheckNamedValue(value)
	}
	return driver.ErrSkip
}

// BeginTx implements [driver.ConnBeginTx].
func (c *driverConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	var tx driver.Tx
	err := c.intercept("begin", func() (err error) {
		tx, err = c.Conn.(driver.ConnBeginTx).BeginTx(ctx, options)
		return err
	})
	if err != nil {
		return nil, err
	}
	return driverTx{Tx: tx, conn: c}, nil
}

// Close implements [driver.Conn].
func (c *driverConn) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.isClosed {
		return nil
	}
	c.isClosed = true
	c.instance.recorder.connClosed(c.id)

	// Roll back explicitly, since unread rows would keep the transaction open. The error is ignored
	// because there may be no transaction.
	_, _ = c.Conn.(driver.ExecerContext).ExecContext(context.Background(), "rollback", nil)

	return c.Conn.Close()
}

// interceptExec is [driverConn.intercept] for a statement that returns a result.
func (c *driverConn) interceptExec(text string, execute func() (driver.Result, error)) (driver.Result, error) {
	var result driver.Result
	err := c.intercept(text, func() (err error) {
		result, err = execute()
		return err
	})
	return result, err
}

// interceptQuery is [driverConn.intercept] for a statement that returns rows.
func (c *driverConn) interceptQuery(text string, execute func() (driver.Rows, error)) (driver.Rows, error) {
	rows := &driverRows{conn: c}
	err := c.intercept(text, func() (err error) {
		rows.realRows, err = execute()
		if err != nil {
			return err
		}

		rows.columns = rows.realRows.Columns()
		return nil
	})
	if err != nil {
		return nil, err
	}
	return rows, nil
}

// intercept reports a statement to the recorder and executes it, injecting the fault that the
// recorder asks for. It calls execute with c.mu held.
func (c *driverConn) intercept(text string, execute func() error) error {
	rec := c.instance.recorder
	stmt := rec.statementStarted(c.id, text)

	var errorText string
	c.mu.Lock()
	err := c.executeLocked(stmt, execute)
	if err != nil {
		errorText = err.Error()
	} else {
		c.status = statusAfter(text, c.status)
	}
	status := c.status
	c.mu.Unlock()

	rec.statementFinished(c.id, stmt, status, errorText)

	if stmt != nil && stmt.Fault == FaultCrash {
		rec.crashService()
		return c.instance.closedErr
	}
	return err
}

// executeLocked calls execute, unless the connection is closed or the statement is meant to fail.
// stmt is nil if the statement isn't recorded, as during the service's startup.
func (c *driverConn) executeLocked(stmt *Statement, execute func() error) error {
	if c.isClosed || c.instance.isClosed.Load() {
		return c.instance.closedErr
	}
	if stmt != nil && stmt.Fault == FaultSQLError {
		return c.instance.injectedErr
	}
	return execute()
}

// statusAfter infers the transaction status from a successful statement, since drivers don't expose
// it.
func statusAfter(text string, before txStatus) txStatus {
	switch {
	case beginsTxSQL.MatchString(text):
		return txOpen
	case endsTxSQL.MatchString(text):
		return txIdle
	default:
		return before
	}
}

// driverTx is a transaction on a [driverConn].
type driverTx struct {
	driver.Tx

	conn *driverConn
}

// Commit implements [driver.Tx].
func (t driverTx) Commit() error {
	return t.conn.intercept("commit", t.Tx.Commit)
}

// Rollback implements [driver.Tx].
func (t driverTx) Rollback() error {
	return t.conn.intercept("rollback", t.Tx.Rollback)
}

// driverStmt is a prepared statement on a [driverConn]. The real statement must implement
// [driver.StmtExecContext] and [driver.StmtQueryContext].
type driverStmt struct {
	driver.Stmt

	conn     *driverConn
	query    string
	numInput int
}

var (
	_ driver.StmtExecContext  = (*driverStmt)(nil)
	_ driver.StmtQueryContext = (*driverStmt)(nil)
)

// NumInput implements [driver.Stmt]. The value is cached, because the real driver would ask a
// connection that a crash may have closed.
func (s *driverStmt) NumInput() int {
	return s.numInput
}

// ExecContext implements [driver.StmtExecContext].
func (s *driverStmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return s.conn.interceptExec(s.query, func() (driver.Result, error) {
		return s.Stmt.(driver.StmtExecContext).ExecContext(ctx, args)
	})
}

// QueryContext implements [driver.StmtQueryContext].
func (s *driverStmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return s.conn.interceptQuery(s.query, func() (driver.Rows, error) {
		return s.Stmt.(driver.StmtQueryContext).QueryContext(ctx, args)
	})
}

// Close implements [driver.Stmt].
func (s *driverStmt) Close() error {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()

	if s.conn.isClosed {
		return nil
	}
	return s.Stmt.Close()
}
