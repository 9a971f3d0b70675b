package drivers

import (
	"net"
	"runtime"
	"sync"
	"time"
	"weak"
)

// timeout is how long the server's host may leave a packet unacknowledged.
const timeout = 25 * time.Second

// watched has the sockets whose options are set, which saves system calls for each event. An entry is deleted when its socket
// is garbage collected.
var watched sync.Map

// WatchSocket makes a TCP connection fail 25 seconds after the server's host has vanished, where Linux would wait for 15 minutes.
// Slow statements are not affected, because the host answers. It ignores other connections and those that have a timeout already.
// The statement tables.KeepAlive does the same for the server's side.
func WatchSocket(conn net.Conn) {
	if secure, ok := conn.(interface{ NetConn() net.Conn }); ok {
		conn = secure.NetConn()
	}
	tcp, ok := conn.(*net.TCPConn)
	if !ok {
		return
	}
	key := weak.Make(tcp)
	if _, isWatched := watched.LoadOrStore(key, nil); isWatched {
		return
	}
	runtime.AddCleanup(tcp, func(key weak.Pointer[net.TCPConn]) { watched.Delete(key) }, key)
	if setUserTimeout(tcp) {
		_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: 10 * time.Second, Interval: 5 * time.Second, Count: 3})
	}
}
