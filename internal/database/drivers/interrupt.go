package drivers

import (
	"context"
	"database/sql"
	"net"
	"reflect"
	"time"
)

// cancelTimeout is how long the server gets to act on a cancel request.
const cancelTimeout = time.Second

// These name each driver's connection type and the private field that holds its socket. If a driver
// renames either, [Interrupt] silently leaves cancellation to that driver.
const (
	// TestClaimEndsAlthoughTheCancelRequestIsLost checks these, as of lib/pq v1.12.3.
	pqConnType    = "*pq.conn"
	pqSocketField = "c"

	// TestClaimOfBunEndsWithItsContext checks these, as of pgdriver v1.3.0.
	bunConnType    = "*pgdriver.Conn"
	bunSocketField = "netConn"
)

// Interrupt makes sure that canceling ctx interrupts a statement on a lib/pq or pgdriver
// connection. lib/pq sends a single cancel request, which the server ignores if the statement
// hasn't started yet, and bun's pgdriver doesn't send one at all. Other drivers handle cancellation
// themselves.
//
// Call stop after the statement. If it returns false, ctx was canceled and conn must be discarded.
func Interrupt(ctx context.Context, conn *sql.Conn) (stop func() bool) {
	stop = func() bool { return true }

	// The socket calls below fail if the socket is already closed, which ends the statement too.
	withDriverConn(conn, func(driverConn any) error {
		if socket := socketOfType(driverConn, pqConnType, pqSocketField); socket != nil {
			stop = context.AfterFunc(ctx, func() { _ = socket.SetDeadline(time.Now().Add(cancelTimeout)) })
		}

		// Close the socket, since a deadline wouldn't last: pgdriver sets its own before each read.
		if socket := socketOfType(driverConn, bunConnType, bunSocketField); socket != nil {
			stop = context.AfterFunc(ctx, func() { _ = socket.Close() })
		}
		return nil
	})

	return stop
}

// socketOfType returns the network connection in the named field of driverConn, or nil if
// driverConn isn't of the named type.
func socketOfType(driverConn any, typeName, fieldName string) net.Conn {
	if reflect.TypeOf(driverConn).String() != typeName {
		return nil
	}
	return socketInField(driverConn, fieldName)
}
