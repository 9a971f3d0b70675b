package batchtest

import (
	"bytes"
	"context"
	"database/sql"
	"io"
	"net"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// If the server has applied the COMMIT, each event must recognise its claim by the time of the batch. Otherwise the batch is split.
func testCommitWithoutAnswer(isApplied bool) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		b, cutCommit := openOnWire(t, d)
		var hints atomic.Int64
		s := start(t, b.store, func(msgs []*message.Message) error {
			for _, msg := range msgs {
				if err := idempotency.AfterCommit(msg.Context(), func(context.Context) error { hints.Add(1); return nil }); err != nil {
					return err
				}
			}
			if len(msgs) > 1 {
				cutCommit(isApplied)
			}
			return b.write(msgs)
		})

		require.Empty(t, s.deliver("a", "b", "c"))

		if isApplied {
			s.requireCalls("a b c")
		} else {
			s.requireCalls("a b c", "a b", "a", "b", "c")
		}
		require.Len(t, s.log.With("batch failed"), 1)
		b.requireEffects(t, "a", "b", "c")
		require.EqualValues(t, 3, hints.Load(), "each function of AfterCommit runs once")
	}
}

// openOnWire returns a function that breaks the connection at the next COMMIT, after or before the server has applied it.
func openOnWire(t *testing.T, d dbtest.Driver) (b backend, cutCommit func(isApplied bool)) {
	t.Helper()
	s := d.Open(t)
	if d.Is("PostgreSQL") {
		wire := &pgtest.Wire{}
		config := wire.Config(t, 4)
		if d == dbtest.PGXPool {
			return onPgxpool(t, s, config), wire.CutCommit
		}
		config.ConnConfig.RuntimeParams["search_path"] = s.Schema
		return onPool(t, s, stdlib.OpenDB(*config.ConnConfig)), wire.CutCommit
	}

	config, err := mysql.ParseDSN(servers.Address(t, servers.MySQL))
	require.NoError(t, err)
	var cut atomic.Pointer[bool]
	config.DBName, config.MultiStatements, config.Logger = s.Schema, d.Is("multi"), &mysql.NopLogger{}
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		return mySQLWire{conn, &cut}, err
	}
	connector, err := mysql.NewConnector(config)
	require.NoError(t, err)
	return onPool(t, s, sql.OpenDB(connector)), func(isApplied bool) { cut.Store(&isApplied) }
}

// mySQLWire is a connection to MySQL that breaks at the COMMIT of an event, if cut is set.
type mySQLWire struct {
	net.Conn
	cut *atomic.Pointer[bool]
}

// Write reports no error for the lost COMMIT, as a network does.
func (c mySQLWire) Write(data []byte) (int, error) {
	if !bytes.Contains(data, []byte("commit and no chain")) {
		return c.Conn.Write(data)
	}
	isApplied := c.cut.Swap(nil)
	if isApplied == nil {
		return c.Conn.Write(data)
	}
	defer func() { _ = c.Close() }()
	if *isApplied {
		if _, err := c.Conn.Write(data); err != nil {
			return 0, err
		}
		// Each statement is answered by a packet of 11 bytes. Only the last proves that the server has committed.
		_, _ = io.CopyN(io.Discard, c.Conn, int64(11*(1+bytes.Count(data, []byte(";\n")))))
	}
	return len(data), nil
}
