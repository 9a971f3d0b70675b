//go:build !linux

package drivers

import "net"

// limit leaves it to the keepalives, which do not notice a host that vanishes during a request.
func limit(*net.TCPConn) bool { return true }
