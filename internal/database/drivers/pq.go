package drivers

import (
	"context"
	"database/sql"
	"net"
	"reflect"
	"time"
)

// cancelTimeout is how long the server has to obey a cancel request.
const cancelTimeout = time.Second

// Interrupt makes sure that a statement of lib/pq ends with ctx. That driver only sends one cancel request, which the server ignores
// if the statement has not begun yet. Other drivers need no help.
//
// Call stop after the statement. If it returns false, ctx has ended and conn must be discarded.
func Interrupt(ctx context.Context, conn *sql.Conn) (stop func() bool) {
	stop = func() bool { return true }
	onDriver(conn, func(driverConn any) error {
		if socket := pqSocket(driverConn); socket != nil {
			stop = context.AfterFunc(ctx, func() { _ = socket.SetDeadline(time.Now().Add(cancelTimeout)) })
		}
		return nil
	})
	return stop
}

// pqSocket returns the network connection below a connection of lib/pq, or nil.
func pqSocket(driverConn any) net.Conn {
	if reflect.TypeOf(driverConn).String() != "*pq.conn" {
		return nil
	}
	return socketIn(driverConn, "c")
}
