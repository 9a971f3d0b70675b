package drivers

import (
	"net"
	"syscall"
)

// tcpUserTimeout is TCP_USER_TIMEOUT, which package syscall lacks.
const tcpUserTimeout = 18

// setUserTimeout sets TCP_USER_TIMEOUT unless the connection already has one, and reports whether
// it did.
func setUserTimeout(conn *net.TCPConn) bool {
	raw, err := conn.SyscallConn()
	if err != nil {
		return false
	}

	var wasSet bool

	// If Control fails, it doesn't call the function and the result is false.
	_ = raw.Control(func(fd uintptr) {
		current, err := syscall.GetsockoptInt(int(fd), syscall.IPPROTO_TCP, tcpUserTimeout)
		if err != nil || current != 0 {
			return
		}

		err = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_TCP, tcpUserTimeout, int(userTimeout.Milliseconds()))
		wasSet = err == nil
	})
	return wasSet
}
