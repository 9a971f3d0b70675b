package pgtest

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
)

// Cutter breaks a connection in the middle of a chosen message of PostgreSQL's protocol.
type Cutter struct {
	// left counts down to the message that is cut.
	left atomic.Int64
}

// Config returns a configuration for a pool of one connection, which the cutter can break.
func (c *Cutter) Config(tb testing.TB) *pgxpool.Config {
	tb.Helper()
	config := Config(tb, 1)
	// The cutter reads the protocol, which TLS would hide.
	config.ConnConfig.TLSConfig, config.ConnConfig.Fallbacks = nil, nil
	config.ConnConfig.DialFunc = func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := (&net.Dialer{}).DialContext(ctx, network, addr)
		return &cutConn{Conn: conn, cutter: c}, err
	}
	return config
}

// Cut runs fn, and breaks the connection in its nth message, counting both directions from 1. It reports whether fn got that far.
func (c *Cutter) Cut(n int, fn func()) bool {
	c.left.Store(int64(n))
	fn()
	return c.left.Swap(0) <= 0
}

func (c *Cutter) strikes() bool { return c.left.Add(-1) == 0 }

// headerSize covers the type of a message and its length.
const headerSize = 5

func sizeOf(header []byte) int { return 1 + int(binary.BigEndian.Uint32(header[1:])) }

type cutConn struct {
	net.Conn
	cutter *Cutter
	unread []byte
}

// Write reports no loss, because a network does not. pgx writes only whole messages.
func (c *cutConn) Write(data []byte) (int, error) {
	// The first message of a connection has no type, and begins with a zero.
	for at := 0; at < len(data) && data[0] != 0; at += sizeOf(data[at:]) {
		if c.cutter.strikes() {
			_, _ = c.Conn.Write(data[:at+sizeOf(data[at:])/2])
			return len(data), c.Close()
		}
	}
	return c.Conn.Write(data)
}

func (c *cutConn) Read(data []byte) (int, error) {
	if len(c.unread) == 0 {
		message := make([]byte, headerSize)
		if _, err := io.ReadFull(c.Conn, message); err != nil {
			return 0, err
		}
		message = append(message, make([]byte, sizeOf(message)-headerSize)...)
		if _, err := io.ReadFull(c.Conn, message[headerSize:]); err != nil {
			return 0, err
		}
		if c.unread = message; c.cutter.strikes() {
			c.unread = message[:len(message)/2]
			_ = c.Close()
		}
	}
	n := copy(data, c.unread)
	c.unread = c.unread[n:]
	return n, nil
}
