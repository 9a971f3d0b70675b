package swarm

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"io"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// simulate gives statements the simulated clock. It also saves the waits for the disk, because no run cuts the power.
var simulate = strings.NewReplacer("'now'", "simulated_now()", "synchronous = full", "synchronous = off")

// sqliteDriver is the registered one, because only that has the function.
var sqliteDriver = sync.OnceValue(func() driver.Driver {
	sqlite.MustRegisterScalarFunction("simulated_now", 0, func(*sqlite.FunctionContext, []driver.Value) (driver.Value, error) {
		return time.Now().UTC().Format("2006-01-02 15:04:05.000"), nil
	})
	db := must(sql.Open("sqlite", ""))
	defer func() { check(db.Close()) }()
	return db.Driver()
})

func newSQLite(t *testing.T) database {
	t.Helper()
	const pragmas = "?_pragma=journal_mode(wal)&_pragma=synchronous(off)&_pragma=foreign_keys(on)"
	file := &sqliteFile{address: "file:" + filepath.Join(t.TempDir(), "db") + pragmas, unlocked: newSignal()}
	return func(p *process, size int) { p.openSQL(sql.OpenDB(sqliteConnector{file, p}), size, sqlstore.SQLite()) }
}

type sqliteFile struct {
	address  string
	unlocked *signal
}

type sqliteConnector struct {
	*sqliteFile
	process *process
}

func (sqliteConnector) Driver() driver.Driver { return sqliteDriver() }

func (c sqliteConnector) Connect(context.Context) (driver.Conn, error) {
	if c.process.isCutOff() {
		return nil, diskError{}
	}
	conn, err := sqliteDriver().Open(c.address)
	if err != nil {
		return nil, err
	}
	return &sqliteConn{sqliteConnector: c, Conn: conn, session: session{process: c.process}}, nil
}

// diskError is SQLite's counterpart of a broken connection.
type diskError struct{}

func (diskError) Error() string { return "disk I/O error" }
func (diskError) Code() int     { return 10 }

// sqliteConn lets each statement meet its fate, and waits for locks in simulated time.
type sqliteConn struct {
	sqliteConnector
	driver.Conn
	session  session
	isBroken bool
}

func (c *sqliteConn) ExecContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Result, error) {
	return execute(ctx, c, text, args, c.Conn.(driver.ExecerContext).ExecContext)
}

func (c *sqliteConn) QueryContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Rows, error) {
	return execute(ctx, c, text, args, c.Conn.(driver.QueryerContext).QueryContext)
}

// BeginTx serves only the migrations, which no fault strikes.
func (c *sqliteConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	return c.Conn.(driver.ConnBeginTx).BeginTx(ctx, options)
}

func (c *sqliteConn) IsValid() bool                    { return !c.isBroken }
func (*sqliteConn) ResetSession(context.Context) error { return nil }

func (c *sqliteConn) Close() error {
	defer c.unlocked.send()
	return c.Conn.Close()
}

func execute[T any](
	ctx context.Context, c *sqliteConn, text string, args []driver.NamedValue, do func(context.Context, string, []driver.NamedValue) (T, error),
) (result T, err error) {
	if c.isBroken {
		return result, driver.ErrBadConn
	}
	isEnd := strings.Contains(text, "commit") || strings.Contains(text, "rollback")
	if isEnd {
		defer c.unlocked.send()
	}
	// A delay stops the simulated clock if another goroutine waits for the statement on a mutex of database/sql. That happens for
	// a rollback, and when the context of a transaction ends.
	delays, skipDelays := context.WithCancel(cmp.Or(transactionContext(ctx), ctx))
	defer skipDelays()
	if strings.HasPrefix(text, "rollback") {
		skipDelays()
	}
	// The middleware knows its own claim by the time, which SQLite has in milliseconds. So a transaction must take some.
	if strings.Contains(text, "insert into main.idempotency_claim") {
		<-time.After(time.Millisecond)
	}
	statement := []byte(text)
	for _, arg := range args {
		if value, ok := arg.Value.(string); ok {
			statement = append(statement, value...)
		}
	}
	f := c.session.fateOf(delays, statement)
	if f != losesRequest {
		err = c.untilUnlocked(ctx, func() (err error) {
			result, err = do(context.WithoutCancel(ctx), simulate.Replace(text), args)
			return err
		})
	}
	if c.isBroken = f != arrives || c.process.alive.Err() != nil; c.isBroken {
		if rows, ok := any(result).(io.Closer); ok && err == nil {
			_ = rows.Close()
		}
		_, _ = c.Conn.(driver.ExecerContext).ExecContext(context.WithoutCancel(ctx), "rollback", nil)
		c.unlocked.send()
		return *new(T), diskError{}
	}
	// A driver can report the end of the context although the COMMIT has succeeded.
	if err == nil && text == "commit" {
		c.process.delay(ctx)
		err = ctx.Err()
	}
	return result, err
}

// transactionKey finds the context of BeginTx, whose end the store hides from statements on SQLite.
type transactionKey struct{}

func transactionContext(ctx context.Context) context.Context {
	found, _ := ctx.Value(transactionKey{}).(context.Context)
	return found
}

// untilUnlocked stands for a busy timeout of five seconds.
func (c *sqliteConn) untilUnlocked(ctx context.Context, do func() error) error {
	for began := time.Now(); ctx.Err() == nil; {
		unlocked := c.unlocked.next()
		var busy *sqlite.Error
		if err := do(); !errors.As(err, &busy) || busy.Code() != sqlstate.SQLiteBusy || time.Since(began) >= 5*time.Second {
			return err
		}
		select {
		case <-unlocked:
		case <-time.After(time.Second):
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

// signal wakes all goroutines that wait for it.
type signal struct {
	mu   sync.Mutex
	sent chan struct{}
}

func newSignal() *signal { return &signal{sent: make(chan struct{})} }

// next returns a channel that the next send closes.
func (s *signal) next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sent
}

func (s *signal) send() {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.sent)
	s.sent = make(chan struct{})
}
