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

// Interrupt makes sure that a statement of lib/pq or bun's pgdriver ends with ctx. lib/pq only sends one cancel request, which the server
// ignores if the statement has not begun yet, and pgdriver sends none. Other drivers need no help.
//
// Call stop after the statement. If it returns false, ctx has ended and conn must be discarded.
func Interrupt(ctx context.Context, conn *sql.Conn) (stop func() bool) {
	stop = func() bool { return true }
	onDriver(conn, func(driverConn any) error {
		if socket := socketOfType(driverConn, "*pq.conn", "c"); socket != nil {
			stop = context.AfterFunc(ctx, func() { _ = socket.SetDeadline(time.Now().Add(cancelTimeout)) })
		}
		// A deadline would not last, because pgdriver sets its own before each read.
		if socket := socketOfType(driverConn, "*pgdriver.Conn", "netConn"); socket != nil {
			stop = context.AfterFunc(ctx, func() { _ = socket.Close() })
		}
		return nil
	})
	return stop
}

// socketOfType returns the network connection in a field of a driver's connection, or nil if that has another type.
func socketOfType(driverConn any, typeName, fieldName string) net.Conn {
	if reflect.TypeOf(driverConn).String() != typeName {
		return nil
	}
	return socketIn(driverConn, fieldName)
}
