package drivers

import (
	"net"
	"syscall"
)

// tcpUserTimeout is TCP_USER_TIMEOUT, which package syscall lacks.
const tcpUserTimeout = 18

// setTimeouts sets TCP_USER_TIMEOUT and enables keepalives, unless the connection already has a
// timeout.
func setTimeouts(conn *net.TCPConn) error {
	var current int
	err := withDescriptor(conn, func(fd int) (err error) {
		current, err = syscall.GetsockoptInt(fd, syscall.IPPROTO_TCP, tcpUserTimeout)
		return err
	})
	if err != nil {
		return err
	}
	if current != 0 {
		return nil
	}

	err = withDescriptor(conn, func(fd int) error {
		return syscall.SetsockoptInt(fd, syscall.IPPROTO_TCP, tcpUserTimeout, int(userTimeout.Milliseconds()))
	})
	if err != nil {
		return err
	}

	return enableKeepAlive(conn)
}

// withDescriptor calls fn with the connection's file descriptor.
func withDescriptor(conn *net.TCPConn, fn func(fd int) error) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}

	var fnErr error
	if err := raw.Control(func(fd uintptr) { fnErr = fn(int(fd)) }); err != nil {
		return err
	}
	return fnErr
}
