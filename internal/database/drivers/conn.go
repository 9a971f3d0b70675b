package drivers

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"net"
)

// wrapper is a connection of a store's DB. Its Raw leads to the driver's connection.
type wrapper interface {
	Raw(do func(driverConn any) error) error
}

// IsWrapper reports whether conn belongs to the DB of a store instead of a driver's own pool.
func IsWrapper(conn *sql.Conn) (is bool) {
	_ = conn.Raw(func(driverConn any) error {
		_, is = driverConn.(wrapper)
		return nil
	})
	return is
}

// PoolOf returns the pool below the DB of a store, or else db itself.
func PoolOf(ctx context.Context, db *sql.DB) (*sql.DB, error) {
	conn, err := db.Conn(ctx)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	err = conn.Raw(func(driverConn any) error {
		if upper, ok := driverConn.(interface{ Pool() *sql.DB }); ok {
			db = upper.Pool()
		}
		return nil
	})
	return db, err
}

// Watch calls [WatchSocket] for a connection of pgx, pgdriver or go-sql-driver/mysql. It ignores other drivers.
func Watch(conn *sql.Conn) {
	onDriver(conn, func(driverConn any) error {
		WatchSocket(socketOf(driverConn))
		return nil
	})
}

// Discard closes a connection, so that no pool uses its session again.
func Discard(conn *sql.Conn) {
	type closer interface {
		Close(ctx context.Context) error
	}
	onDriver(conn, func(driverConn any) error {
		// A pgxpool below database/sql would keep a connection that only database/sql has closed.
		if pgx, ok := get(driverConn, methodConn).(closer); ok {
			// The cancelled context keeps Close from waiting for the network.
			ctx, cancel := context.WithCancel(context.Background())
			cancel()
			_ = pgx.Close(ctx)
		}
		return driver.ErrBadConn
	})
}

// onDriver is [sql.Conn.Raw], but looks through the DB of a store and through otelsql. It does nothing if conn is closed.
func onDriver(conn *sql.Conn, do func(driverConn any) error) {
	belowTracer := func(driverConn any) error {
		if tracer, ok := driverConn.(interface{ Raw() driver.Conn }); ok {
			return do(tracer.Raw())
		}
		return do(driverConn)
	}
	_ = conn.Raw(func(driverConn any) error {
		if upper, ok := driverConn.(wrapper); ok {
			return upper.Raw(belowTracer)
		}
		return belowTracer(driverConn)
	})
}

// socketOf returns the network connection below a driver's connection, or nil.
func socketOf(driverConn any) net.Conn {
	// MySQL's driver and pgdriver keep it in unexported fields. Only the first has rawConn, which is the socket below TLS.
	for _, name := range []string{"rawConn", "netConn"} {
		if socket := socketIn(driverConn, name); socket != nil {
			return socket
		}
	}
	socket, _ := get(driverConn, methodConn, methodPgConn, methodConn).(net.Conn)
	return socket
}
