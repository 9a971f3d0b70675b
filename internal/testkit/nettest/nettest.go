// Package nettest breaks the connections between a client and its real server.
package nettest

import (
	"context"
	"net"
	"sync"
	"syscall"
)

// Network makes connections that a test can cut. The zero value is ready to use, and safe for concurrent use.
type Network struct {
	// Upstream makes the real connections. The default is a [net.Dialer].
	Upstream func(ctx context.Context, network, address string) (net.Conn, error)

	mu     sync.Mutex
	isDown bool
	conns  []net.Conn
}

// DialContext is the dial function for pgx and the MySQL driver.
func (n *Network) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	dial := n.Upstream
	if dial == nil {
		dial = new(net.Dialer).DialContext
	}
	conn, err := dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.isDown {
		_ = conn.Close()
		return nil, &net.OpError{Op: "dial", Net: network, Err: syscall.ECONNREFUSED}
	}
	n.conns = append(n.conns, conn)
	return conn, nil
}

// Dial is the dial function for Sarama and amqp091.
func (n *Network) Dial(network, address string) (net.Conn, error) {
	return n.DialContext(context.Background(), network, address)
}

// Cut breaks all connections, and returns how many were open. New connections work.
func (n *Network) Cut() (open int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, conn := range n.conns {
		if conn.Close() == nil {
			open++
		}
	}
	n.conns = nil
	return open
}

// Down is [Network.Cut], and refuses new connections until [Network.Up].
func (n *Network) Down() (open int) {
	n.setDown(true)
	return n.Cut()
}

// Up allows new connections again.
func (n *Network) Up() { n.setDown(false) }

// String keeps Sarama's log from reading the fields without the lock.
func (*Network) String() string { return "nettest.Network" }

func (n *Network) setDown(isDown bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isDown = isDown
}
