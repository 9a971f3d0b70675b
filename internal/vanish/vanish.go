// Package vanish bounds how long a connection waits for a database whose host has vanished. It gives up after 25 seconds, where
// Linux would wait for 15 minutes. Statements that take long are not affected, because the host answers. Package tables does
// the same for the server's side.
package vanish

import (
	"net"
	"reflect"
	"runtime"
	"sync"
	"time"
	"weak"
)

// timeout is how long the other host may leave something unconfirmed.
const timeout = 25 * time.Second

// watched are the connections that have their options, because system calls at each claim would take time.
var watched sync.Map

// Watch sets the options of a TCP connection, unless it has a timeout. It does nothing to a connection of another kind.
func Watch(conn net.Conn) {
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
	if limit(tcp) {
		_ = tcp.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: 10 * time.Second, Interval: 5 * time.Second, Count: 3})
	}
}

// WatchDriver is [Watch] for [sql.Conn.Raw]. It finds the TCP connection of pgx or go-sql-driver/mysql, which it does not import.
func WatchDriver(conn any) error {
	// MySQL's driver has it in a field. The first one is below TLS.
	if driver := reflect.Indirect(reflect.ValueOf(conn)); driver.Kind() == reflect.Struct {
		for _, name := range []string{"rawConn", "netConn"} {
			if field := driver.FieldByName(name); field.Kind() == reflect.Interface && field.Elem().Kind() == reflect.Pointer &&
				field.Elem().Type() == reflect.TypeFor[*net.TCPConn]() {
				Watch((*net.TCPConn)(field.Elem().UnsafePointer()))
				return nil
			}
		}
	}
	for _, name := range []string{"Conn", "PgConn", "Conn"} {
		method := reflect.ValueOf(conn).MethodByName(name)
		if !method.IsValid() || method.Type().NumIn() != 0 || method.Type().NumOut() != 1 {
			return nil
		}
		conn = method.Call(nil)[0].Interface()
	}
	if conn, ok := conn.(net.Conn); ok {
		Watch(conn)
	}
	return nil
}
