package idempotencytest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"regexp"
	"sync"
	"sync/atomic"
)

// proxy is the driver that a service opens for SQLite and MySQL. It stands between database/sql and the real one, which must have
// the methods with a context.
type proxy struct {
	driver.Driver
	split splitDSN
	// starts maps the ID of a start to its *driverStart.
	starts sync.Map
}

// splitDSN returns the ID of the start that a DSN is for, and the DSN for the real driver.
type splitDSN func(dsn string) (id, lower string)

const driverPrefix = "idempotencytest-"

var (
	proxiesMu sync.Mutex
	proxies   = make(map[string]*proxy)
)

func proxyFor(driver string, split splitDSN) (*proxy, error) {
	proxiesMu.Lock()
	defer proxiesMu.Unlock()
	if p := proxies[driver]; p != nil {
		return p, nil
	}
	db, err := sql.Open(driver, "")
	if err != nil {
		return nil, err
	}
	p := &proxy{Driver: db.Driver(), split: split}
	proxies[driver] = p
	sql.Register(driverPrefix+driver, p)
	return p, db.Close()
}

// start lets a service connect. A statement that should fail returns busy. After a crash, all statements return gone.
func (p *proxy) start(id string, st *statements, busy, gone error) *driverStart {
	s := &driverStart{statements: st, busy: busy, gone: gone, conns: make(map[*driverConn]bool)}
	p.starts.Store(id, s)
	return s
}

// Open implements [driver.Driver].
func (p *proxy) Open(dsn string) (driver.Conn, error) {
	id, lower := p.split(dsn)
	start, ok := p.starts.Load(id)
	if !ok {
		return nil, errors.New("idempotencytest: the driver of a Service needs its DSN; open the database with s.Driver and s.DSN")
	}
	return start.(*driverStart).connect(func() (driver.Conn, error) { return p.Driver.Open(lower) })
}

// driverStart has the connections of one start of the service.
type driverStart struct {
	statements *statements
	busy, gone error

	mu       sync.Mutex
	n        int
	conns    map[*driverConn]bool
	isClosed atomic.Bool
}

func (s *driverStart) connect(open func() (driver.Conn, error)) (driver.Conn, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isClosed.Load() {
		return nil, s.gone
	}
	lower, err := open()
	if err != nil {
		return nil, err
	}
	s.n++
	c := &driverConn{Conn: lower, start: s, n: s.n, status: 'I'}
	s.conns[c] = true
	s.statements.opened(c.n)
	s.statements.end(c.n, nil, 'I', "")
	return c, nil
}

// close cuts all connections. Some may wait for the lock that another one holds.
func (s *driverStart) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isClosed.Store(true)
	var closing sync.WaitGroup
	for c := range s.conns {
		closing.Go(func() { _ = c.Close() })
	}
	closing.Wait()
	clear(s.conns)
}

type driverConn struct {
	driver.Conn
	start *driverStart
	n     int

	// mu is held during each use of the real connection, because a crash closes it from another goroutine.
	mu     sync.Mutex
	isGone bool
	status byte
}

// Close implements [driver.Conn].
func (c *driverConn) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isGone {
		return nil
	}
	c.isGone = true
	c.start.statements.closed(c.n)
	// Unread rows would keep the transaction open.
	_, _ = c.Conn.(driver.ExecerContext).ExecContext(context.Background(), "rollback", nil)
	return c.Conn.Close()
}

// do executes a statement, unless it meets some trouble.
func (c *driverConn) do(text string, execute func() error) error {
	st := c.start.statements.begin(c.n, text)
	c.mu.Lock()
	var err error
	switch {
	case c.isGone || c.start.isClosed.Load():
		err = c.start.gone
	case st != nil && st.fault == sqlError:
		err = c.start.busy
	default:
		err = execute()
	}
	failure := ""
	if err != nil {
		failure = err.Error()
	} else {
		c.status = statusAfter(text, c.status)
	}
	status := c.status
	c.mu.Unlock()
	c.start.statements.end(c.n, st, status, failure)
	if st != nil && st.fault == crashAfter {
		c.start.statements.crash()
		return c.start.gone
	}
	return err
}

var (
	begins = regexp.MustCompile(`(?i)(^|;)\s*(begin|start transaction)\b`)
	ends   = regexp.MustCompile(`(?i)(^|;)\s*(commit|end|rollback)( and no chain no release)?\s*(;|$)`)
)

func statusAfter(text string, before byte) byte {
	switch {
	case begins.MatchString(text):
		return 'T'
	case ends.MatchString(text):
		return 'I'
	}
	return before
}

// ExecContext implements [driver.ExecerContext]. A statement with arguments is prepared.
func (c *driverConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (result driver.Result, err error) {
	if len(args) > 0 {
		return nil, driver.ErrSkip
	}
	err = c.do(query, func() error {
		result, err = c.Conn.(driver.ExecerContext).ExecContext(ctx, query, nil)
		return err
	})
	return result, err
}

// QueryContext implements [driver.QueryerContext]. MySQL prepares no text with several statements.
func (c *driverConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	lower, ok := c.Conn.(driver.QueryerContext)
	if !ok || len(args) > 0 {
		return nil, driver.ErrSkip
	}
	return c.query(query, func() (driver.Rows, error) { return lower.QueryContext(ctx, query, nil) })
}

// PrepareContext implements [driver.ConnPrepareContext].
func (c *driverConn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isGone {
		return nil, c.start.gone
	}
	lower, err := c.Conn.(driver.ConnPrepareContext).PrepareContext(ctx, query)
	if err != nil {
		return nil, err
	}
	return &driverStmt{lower, c, query, lower.NumInput()}, nil
}

// CheckNamedValue implements [driver.NamedValueChecker].
func (c *driverConn) CheckNamedValue(value *driver.NamedValue) error {
	if checker, ok := c.Conn.(driver.NamedValueChecker); ok {
		return checker.CheckNamedValue(value)
	}
	return driver.ErrSkip
}

// BeginTx implements [driver.ConnBeginTx].
func (c *driverConn) BeginTx(ctx context.Context, options driver.TxOptions) (tx driver.Tx, err error) {
	err = c.do("begin", func() error {
		tx, err = c.Conn.(driver.ConnBeginTx).BeginTx(ctx, options)
		return err
	})
	return driverTx{tx, c}, err
}

type driverTx struct {
	driver.Tx
	conn *driverConn
}

func (t driverTx) Commit() error   { return t.conn.do("commit", t.Tx.Commit) }
func (t driverTx) Rollback() error { return t.conn.do("rollback", t.Tx.Rollback) }

type driverStmt struct {
	driver.Stmt
	conn   *driverConn
	query  string
	inputs int
}

// NumInput implements [driver.Stmt]. The real driver would ask a connection that a crash may have closed.
func (s *driverStmt) NumInput() int { return s.inputs }

// Close implements [driver.Stmt].
func (s *driverStmt) Close() error {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	if s.conn.isGone {
		return nil
	}
	return s.Stmt.Close()
}

// ExecContext implements [driver.StmtExecContext].
func (s *driverStmt) ExecContext(ctx context.Context, args []driver.NamedValue) (result driver.Result, err error) {
	err = s.conn.do(s.query, func() error {
		result, err = s.Stmt.(driver.StmtExecContext).ExecContext(ctx, args)
		return err
	})
	return result, err
}

// QueryContext implements [driver.StmtQueryContext].
func (s *driverStmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return s.conn.query(s.query, func() (driver.Rows, error) { return s.Stmt.(driver.StmtQueryContext).QueryContext(ctx, args) })
}
