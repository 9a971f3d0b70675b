//go:build !linux

package drivers

import "net"

// setUserTimeout does nothing, because only Linux has TCP_USER_TIMEOUT. It returns true so that
// keepalives are still enabled, although they can't detect a host that disappears during a request.
func setUserTimeout(*net.TCPConn) bool {
	return true
}
