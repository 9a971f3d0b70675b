package integration_test

import (
	"context"
	"net"
	"sync"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// network connects a service to its database. It can break connections and refuse new ones.
type network struct {
	pgtest.Wire

	mu     sync.Mutex
	isDown bool
	conns  map[*networkConn]bool
}

func newNetwork() *network { return &network{conns: make(map[*networkConn]bool)} }

// connect makes a client of PostgreSQL use the network.
func (n *network) connect(t *testing.T, config *pgx.ConnConfig) {
	t.Helper()
	dial := n.Config(t, 1).ConnConfig.DialFunc
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		return n.add(dial(ctx, network, address))
	}
}

func (n *network) add(conn net.Conn, err error) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.isDown {
		_ = conn.Close()
		return nil, &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
	}
	c := &networkConn{Conn: conn, network: n}
	n.conns[c] = true
	return c, nil
}

// cut breaks all connections.
func (n *network) cut() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for conn := range n.conns {
		_ = conn.Conn.Close()
	}
	clear(n.conns)
}

// down breaks all connections and refuses new ones until up.
func (n *network) down() {
	n.mu.Lock()
	n.isDown = true
	n.mu.Unlock()
	n.cut()
}

func (n *network) up() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isDown = false
}

type networkConn struct {
	net.Conn
	network *network
}

func (c *networkConn) Close() error {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	delete(c.network.conns, c)
	return c.Conn.Close()
}
