package drivers

import (
	"net"
	"runtime"
	"sync"
	"time"
	"weak"
)

// userTimeout is how long the server's host can leave a packet unacknowledged before the connection
// fails.
const userTimeout = 25 * time.Second

// watched is the set of sockets that are already configured, which saves repeating the system calls
// for every event. Its keys are weak pointers, and an entry is deleted when its socket is garbage
// collected.
var watched sync.Map

// WatchSocket has the kernel watch a TCP connection, by setting timeouts that make it fail 25
// seconds after the server's host disappears, instead of the 15 minutes that Linux would wait. Slow
// statements aren't affected, because the host still acknowledges packets. The tables.KeepAlive
// statement does the same for the server's end.
//
// WatchSocket ignores connections that don't use TCP or already have a timeout.
func WatchSocket(conn net.Conn) {
	if tlsConn, ok := conn.(interface{ NetConn() net.Conn }); ok {
		conn = tlsConn.NetConn()
	}
	tcp, ok := conn.(*net.TCPConn)
	if !ok {
		return
	}

	key := weak.Make(tcp)
	_, isWatched := watched.LoadOrStore(key, nil)
	if isWatched {
		return
	}
	runtime.AddCleanup(tcp, func(key weak.Pointer[net.TCPConn]) { watched.Delete(key) }, key)

	// The timeouts are best effort, since the connection works without them.
	_ = setTimeouts(tcp)
}

// enableKeepAlive turns on probes that add up to [userTimeout].
func enableKeepAlive(conn *net.TCPConn) error {
	return conn.SetKeepAliveConfig(net.KeepAliveConfig{
		Enable:   true,
		Idle:     10 * time.Second,
		Interval: 5 * time.Second,
		Count:    3,
	})
}
