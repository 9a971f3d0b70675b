//go:build !linux

package drivers

import "net"

// setTimeouts only enables keepalives, because TCP_USER_TIMEOUT is specific to Linux. Keepalives
// can't detect a host that disappears during a request.
func setTimeouts(conn *net.TCPConn) error {
	return enableKeepAlive(conn)
}
