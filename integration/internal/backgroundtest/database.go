package backgroundtest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// database is a store whose statements can be counted and delayed.
type database struct {
	*sqlstore.Store

	t      *testing.T
	driver dbtest.Driver
	source string
	pool   *sql.DB

	// admin is a second pool, which is neither counted nor delayed.
	admin *sql.DB

	statements atomic.Int64

	// losesNextPoll makes the next statement about pauses hang, in a driver that ignores the context.
	losesNextPoll atomic.Bool

	// mu guards the fields below.
	mu        sync.Mutex
	delay     time.Duration
	delayed   []string
	mostInUse int
}

func open(t *testing.T, d dbtest.Driver) *database {
	t.Helper()
	source, _ := d.EmptySource(t)
	db := &database{t: t, driver: d, source: source, admin: dbtest.OpenDB(t, d.SQLName, source, 2)}

	db.pool = sql.OpenDB(db)
	db.pool.SetMaxOpenConns(8)
	db.pool.SetMaxIdleConns(8)
	t.Cleanup(func() {
		require.NoError(t, db.pool.Close())
		<-time.After(time.Hour) // Purges outlive their router.
	})

	var err error
	db.Store, err = sqlstore.Open(t.Context(), db.pool, d.Dialect, sqlstore.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	return db
}

// slowDown delays each statement that has all the words in its text or its arguments.
func (db *database) slowDown(delay time.Duration, words ...string) {
	db.mu.Lock()
	defer db.mu.Unlock()

	db.delay, db.delayed = delay, words
}

// watch returns the number of statements in the coming period, and the most connections in use.
func (db *database) watch(period time.Duration) (statements, connections int) {
	db.takeMostInUse()
	db.statements.Store(0)
	<-time.After(period)
	return int(db.statements.Load()), db.takeMostInUse()
}

func (db *database) takeMostInUse() int {
	db.mu.Lock()
	defer db.mu.Unlock()

	most := db.mostInUse
	db.mostInUse = 0
	return most
}

// note counts a statement and returns its delay.
func (db *database) note(statement string) time.Duration {
	db.mu.Lock()
	defer db.mu.Unlock()

	db.statements.Add(1)
	db.mostInUse = max(db.mostInUse, db.pool.Stats().InUse)

	for _, word := range db.delayed {
		if !strings.Contains(statement, word) {
			return 0
		}
	}
	return db.delay
}

// addClaims inserts n claims that are at least age old, each with a time of its own.
func (db *database) addClaims(subscriberID, topic string, n int, age time.Duration) {
	layout := "2006-01-02T15:04:05.000Z"
	if db.driver.Is("MySQL") {
		layout = time.DateTime
	}

	rows := make([]string, n)
	for i := range rows {
		at := time.Now().Add(-age - time.Duration(i)*time.Second).UTC().Format(layout)
		rows[i] = fmt.Sprintf("('%s', '%s-%d', '%[2]s', '%[4]s')", subscriberID, topic, i, at)
	}
	db.exec("insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at) values " + strings.Join(rows, ","))
}

func (db *database) exec(statement string) {
	dbtest.ExecuteAll(db.t, db.admin, statement)
}

func (db *database) countClaims(where string) int {
	return dbtest.SelectInt(db.t, db.admin, "select count(*) from idempotency_claim where "+where)
}

func (db *database) Driver() driver.Driver { return db.admin.Driver() }

func (db *database) Connect(context.Context) (driver.Conn, error) {
	inner, err := db.Driver().Open(db.source)
	return conn{Conn: inner, db: db}, err
}

type conn struct {
	driver.Conn
	db *database
}

func (c conn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	return c.Conn.(driver.ConnBeginTx).BeginTx(ctx, options)
}

func (c conn) ExecContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Result, error) {
	if !c.delay(ctx, text, args) {
		return nil, ctx.Err()
	}
	return c.Conn.(driver.ExecerContext).ExecContext(ctx, text, args)
}

func (c conn) QueryContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Rows, error) {
	if !c.delay(ctx, text, args) {
		return nil, ctx.Err()
	}
	return c.Conn.(driver.QueryerContext).QueryContext(ctx, text, args)
}

// delay holds a statement back, and reports whether it may still run. It avoids timers that are due
// at once, because concurrent ones can crash the race detector under a simulated clock.
func (c conn) delay(ctx context.Context, text string, args []driver.NamedValue) bool {
	statement := fmt.Sprint(text, args)
	if strings.Contains(statement, pause.Prefix) && c.db.losesNextPoll.Swap(false) {
		<-time.After(time.Minute)
		return false
	}

	delay := c.db.note(statement)
	return delay == 0 || wait.Sleep(ctx, delay)
}
