//go:build !linux

package drivers

import "net"

// setUserTimeout does nothing, because only Linux has the option. Keepalives alone do not notice a host that vanishes during a request.
func setUserTimeout(*net.TCPConn) bool { return true }
