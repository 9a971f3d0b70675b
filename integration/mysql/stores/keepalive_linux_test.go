package stores

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"net"
	"syscall"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// TestMySQLKeepAlive looks at the socket of a claim or an outbox, which must not wait for a vanished server until TCP gives up.
func TestMySQLKeepAlive(t *testing.T) {
	t.Parallel()
	for name, use := range map[string]func(t *testing.T, b sqltest.Backend){
		"Claim": func(t *testing.T, b sqltest.Backend) {
			require.NoError(t, dbtest.Claim(t, b, "1").Commit(t.Context(), nil))
		},
		"Outbox": func(t *testing.T, b sqltest.Backend) { outboxtest.Backlog(t, outboxtest.Open(t, b.Pool)) },
		"OutboxOnDB": func(t *testing.T, b sqltest.Backend) {
			outboxtest.Backlog(t, outboxtest.Open(t, b.DB()))
			require.NoError(t, b.DB().Close())
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testKeepAlive(t, use, func(conn driver.Conn) driver.Conn { return conn })
			testKeepAlive(t, use, withTracing)
		})
	}
}

// withTracing wraps a connection as otelsql does.
func withTracing(conn driver.Conn) driver.Conn {
	return tracingConn{conn, conn.(driver.ConnBeginTx), conn.(driver.ExecerContext), conn.(driver.QueryerContext)}
}

type tracingConn struct {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

func (c tracingConn) Raw() driver.Conn { return c.Conn }

func testKeepAlive(t *testing.T, use func(t *testing.T, b sqltest.Backend), wrap func(driver.Conn) driver.Conn) {
	t.Helper()
	config := dbtest.MySQLConfig(t, "")
	var socket syscall.RawConn
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := (&net.Dialer{}).DialContext(ctx, network, address)
		if err == nil {
			socket, err = conn.(*net.TCPConn).SyscallConn()
		}
		return conn, err
	}
	connector, err := mysql.NewConnector(config)
	require.NoError(t, err)
	db := sql.OpenDB(rewritetest.Wrap(connector, wrap))
	db.SetMaxOpenConns(1)
	defer func() { require.NoError(t, db.Close()) }()
	b := sqltest.Open(t, db, sqlstore.MySQL(), config.DBName)

	use(t, b)

	const tcpUserTimeout = 18 // which package syscall lacks
	var timeout int
	require.NoError(t, socket.Control(func(fd uintptr) {
		timeout, err = syscall.GetsockoptInt(int(fd), syscall.IPPROTO_TCP, tcpUserTimeout)
	}))
	require.NoError(t, err)
	require.Equal(t, 25000, timeout, "milliseconds")
}
