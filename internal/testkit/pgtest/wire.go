package pgtest

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"math"
	"net"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
)

// Wire is the network between a pool and its server. It counts round trips and can fail.
type Wire struct {
	// Err is what a client reads in place of a lost answer. The default is [io.ErrUnexpectedEOF].
	Err error

	trips     atomic.Int64
	cut       atomic.Pointer[bool]
	losesNext atomic.Bool

	// commit is the name of a prepared COMMIT.
	commit atomic.Pointer[string]
}

// Config returns a pool configuration for the server whose connections go over the wire.
func (w *Wire) Config(tb testing.TB, n int32) *pgxpool.Config {
	tb.Helper()
	config := Config(tb, n)
	// The wire reads the protocol, which TLS would hide.
	config.ConnConfig.TLSConfig, config.ConnConfig.Fallbacks = nil, nil
	config.ConnConfig.DialFunc = func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := (&net.Dialer{}).DialContext(ctx, network, addr)
		return &wireConn{Conn: conn, wire: w}, err
	}
	return config
}

// Count returns the number of round trips that fn takes: a write that follows a read begins one. It is the fewest of five runs, because
// a slow COMMIT takes one more.
func (w *Wire) Count(fn func()) int {
	fewest := int64(math.MaxInt)
	for range 5 {
		before := w.trips.Load()
		fn()
		fewest = min(fewest, w.trips.Load()-before)
	}
	return int(fewest)
}

// CutCommit breaks the connection at the next COMMIT: after the server has applied it, or before.
func (w *Wire) CutCommit(applied bool) { w.cut.Store(&applied) }

// LoseNext loses the next request. Nobody notices, so an answer never comes.
func (w *Wire) LoseNext() { w.losesNext.Store(true) }

// HasLost reports whether the request after [Wire.LoseNext] is lost by now.
func (w *Wire) HasLost() bool { return !w.losesNext.Load() }

type wireConn struct {
	net.Conn
	wire *Wire
	// sent says that nothing was read since the last write. It is atomic because pgx reads in the background during slow
	// writes.
	sent atomic.Bool
	// lost is called in place of delivering the next answer.
	lost atomic.Pointer[context.CancelFunc]
}

func (c *wireConn) Write(data []byte) (int, error) {
	if c.wire.losesNext.Swap(false) {
		return len(data), nil
	}
	if c.wire.commits(data) {
		if applied := c.wire.cut.Swap(nil); applied != nil {
			return c.lose(data, *applied)
		}
	}
	if !c.sent.Swap(true) {
		c.wire.trips.Add(1)
	}
	return c.Conn.Write(data)
}

// commits reports whether data executes COMMIT, as text or as a statement that was prepared before.
func (w *Wire) commits(data []byte) bool {
	if bytes.Contains(data, []byte("Q\x00\x00\x00\x0bcommit\x00")) {
		return true
	}
	if before, _, prepares := bytes.Cut(data, []byte("\x00commit\x00")); prepares {
		// The last byte of the message's length precedes the name.
		name := string(before[bytes.LastIndexByte(before, 0)+2:])
		w.commit.Store(&name)
		return false
	}
	name := w.commit.Load()
	return name != nil && bytes.Contains(data, []byte(*name))
}

// lose breaks the connection. It reports no error, as a network does.
func (c *wireConn) lose(data []byte, applied bool) (int, error) {
	defer func() { _ = c.Close() }()
	if !applied {
		_, err := c.Conn.Write(data[:len(data)/2])
		return len(data), err
	}
	answered, answer := context.WithCancel(context.Background())
	defer answer()
	c.lost.Store(&answer)
	if _, err := c.Conn.Write(data); err != nil {
		return 0, err
	}
	// The answer needs a reader, and pgx may not be reading yet.
	go func() { _, _ = c.Read(make([]byte, 1)) }()
	// Only the answer proves that the server has committed.
	<-answered.Done()
	return len(data), nil
}

func (c *wireConn) Read(data []byte) (int, error) {
	n, err := c.Conn.Read(data)
	if answer := c.lost.Load(); answer != nil {
		(*answer)()
		return 0, cmp.Or(c.wire.Err, io.ErrUnexpectedEOF)
	}
	if n > 0 {
		c.sent.Store(false)
	}
	return n, err
}
