package handlers

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
)

// These are the queries with which the kit reads the tables of [onSQLite], in order.
const (
	listTables = "select name from sqlite_master where type = 'table' and name not like 'sqlite_%'"
	readLabels = `select * from "label"`
	readStock  = `select * from "stock"`
)

var labelsOnSQLite = onSQLite(func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
	return func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
		_, err := tx.ExecContext(ctx, `insert into label (order_id) values (?)`, handlertest.OrderID(msg))
		return err
	}
})

// The table has another name just while the kit reads it, so only a snapshot can find it.
func TestReadOfSQLiteSeesOneMoment(t *testing.T) {
	t.Parallel()
	changes := map[string]string{
		readLabels: "alter table label rename to moved",
		readStock:  "alter table moved rename to label",
	}

	var changed atomic.Bool
	driverName := registerSQLite(func(ctx context.Context, source, query string) error {
		change, ok := changes[query]
		if !ok {
			return nil
		}
		changed.Store(true)

		other := sql.OpenDB(rewritetest.ConnectorFor(new(sqlite.Driver), source+"?_pragma=busy_timeout(60000)"))
		_, err := other.ExecContext(ctx, change)
		return errors.Join(err, other.Close())
	})

	idempotencytest.Run(t, driverName, labelsOnSQLite, handlertest.OrderPlaced("O-104"))

	require.True(t, changed.Load())
}

// If a table that can't be read passed for an empty one, its differences would go unnoticed.
func TestFailedReadOfSQLiteEndsTheTest(t *testing.T) {
	t.Parallel()
	errUnreadable := errors.New("the disk has failed")

	for _, failing := range []string{listTables, readLabels} {
		driverName := registerSQLite(func(_ context.Context, _, query string) error {
			if query == failing {
				return errUnreadable
			}
			return nil
		})
		test := &mayAbort{TB: t}

		var running sync.WaitGroup
		running.Go(func() { idempotencytest.Run(test, driverName, labelsOnSQLite, handlertest.OrderPlaced("O-104")) })
		running.Wait()

		require.Contains(t, test.reason, errUnreadable.Error(), failing)
	}
}

// hookedSQLite is a driver that calls this function before each statement that isn't
// prepared. An error fails the statement.
type hookedSQLite func(ctx context.Context, source, query string) error

func registerSQLite(hook hookedSQLite) (driverName string) {
	driverName = rand.Text()
	sql.Register(driverName, hook)
	return driverName
}

func (hook hookedSQLite) Open(source string) (driver.Conn, error) {
	intercept := func(ctx context.Context, query string) (string, error) { return query, hook(ctx, source, query) }
	connector := rewritetest.Intercept(rewritetest.ConnectorFor(new(sqlite.Driver), source), intercept)
	return connector.Connect(context.Background())
}

// mayAbort records why Fatalf was called, and ends only the calling goroutine.
type mayAbort struct {
	testing.TB
	reason string
}

func (m *mayAbort) Fatalf(format string, args ...any) {
	m.reason = fmt.Sprintf(format, args...)
	runtime.Goexit()
}
