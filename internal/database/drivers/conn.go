package drivers

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"net"
)

// storeConn is a connection from store.DB(). It wraps a connection from the user's pool, which Raw
// exposes.
type storeConn interface {
	Raw(fn func(driverConn any) error) error
}

// IsStoreConn reports whether conn comes from store.DB() rather than directly from a driver's pool.
func IsStoreConn(conn *sql.Conn) bool {
	var isWrapper bool

	// Raw fails only if conn is closed, in which case the result is false.
	_ = conn.Raw(func(driverConn any) error {
		_, isWrapper = driverConn.(storeConn)
		return nil
	})
	return isWrapper
}

// PoolOf returns the underlying pool if db comes from store.DB(), and db itself otherwise.
func PoolOf(ctx context.Context, db *sql.DB) (*sql.DB, error) {
	conn, err := db.Conn(ctx)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()

	pool := db
	err = conn.Raw(func(driverConn any) error {
		if wrapper, ok := driverConn.(interface{ Pool() *sql.DB }); ok {
			pool = wrapper.Pool()
		}
		return nil
	})
	return pool, err
}

// Watch sets the TCP timeouts described at [WatchSocket] on a pgx, pgdriver or go-sql-driver/mysql
// connection. It ignores other drivers.
func Watch(conn *sql.Conn) {
	withDriverConn(conn, func(driverConn any) error {
		WatchSocket(socketOf(driverConn))
		return nil
	})
}

// Discard closes a connection, so that no pool uses its session again.
func Discard(conn *sql.Conn) {
	type closer interface {
		Close(ctx context.Context) error
	}

	withDriverConn(conn, func(driverConn any) error {
		// If database/sql is backed by a pgxpool, closing its connection only returns the session
		// to that pool, so close the pgx connection directly.
		if pgx, ok := callChain(driverConn, methodConn).(closer); ok {
			// A canceled context keeps Close from waiting for the network.
			ctx, cancel := context.WithCancel(context.Background())
			cancel()
			_ = pgx.Close(ctx)
		}

		// This error makes database/sql drop the connection.
		return driver.ErrBadConn
	})
}

// withDriverConn is like [sql.Conn.Raw], but unwraps connections from store.DB() and otelsql. It
// does nothing if conn is closed. An error from fn is only a signal to database/sql, so it isn't
// returned.
func withDriverConn(conn *sql.Conn, fn func(driverConn any) error) {
	unwrapTracer := func(driverConn any) error {
		if tracer, ok := driverConn.(interface{ Raw() driver.Conn }); ok {
			return fn(tracer.Raw())
		}
		return fn(driverConn)
	}

	_ = conn.Raw(func(driverConn any) error {
		if wrapper, ok := driverConn.(storeConn); ok {
			return wrapper.Raw(unwrapTracer)
		}
		return unwrapTracer(driverConn)
	})
}

// socketOf returns the network connection that driverConn uses, or nil if the driver is unknown.
func socketOf(driverConn any) net.Conn {
	// The MySQL driver and pgdriver keep the socket in unexported fields. Only the MySQL driver has
	// rawConn, which is the socket underneath TLS.
	for _, name := range []string{"rawConn", "netConn"} {
		if socket := socketInField(driverConn, name); socket != nil {
			return socket
		}
	}

	// pgx exposes the socket as Conn().PgConn().Conn().
	socket, _ := callChain(driverConn, methodConn, methodPgConn, methodConn).(net.Conn)
	return socket
}
