package parity_test

import (
	"net"
	"sync"
)

// network connects an instance to its broker. The broker cannot distinguish a cut network from a crash.
type network struct {
	mu    sync.Mutex
	isCut bool
	conns []net.Conn
}

func (n *network) Dial(kind, address string) (net.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.isCut {
		return nil, net.ErrClosed
	}
	conn, err := net.Dial(kind, address)
	if err == nil {
		n.conns = append(n.conns, conn)
	}
	return conn, err
}

// String keeps Sarama's log from reading the fields without the lock.
func (*network) String() string { return "network" }

// cut breaks all connections and refuses new ones. It returns how many were open.
func (n *network) cut() (open int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isCut = true
	for _, conn := range n.conns {
		if conn.Close() == nil {
			open++
		}
	}
	return open
}
