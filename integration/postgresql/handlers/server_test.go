package handlers

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// Only a superuser can switch off constraints and triggers. The kit must do without them to restore rows.
func TestPlainRole(t *testing.T) {
	t.Parallel()
	pool := pgtest.Pool(t, 1)
	role, config := newRole(t, pool), pool.Config().ConnConfig
	server := fmt.Sprintf("host=%s port=%d dbname=%s user=%s password=secret sslmode=disable", config.Host, config.Port, config.Database, role)

	idempotencytest.Run(t, server, func(s *idempotencytest.Service) *message.Router {
		router := shipment(s)
		_, err := newPool(s).Exec(s.Context(), `
			create or replace function touch() returns trigger language plpgsql as 'begin update stock set n = n - 1 where sku = ''B''; return null; end';
			create or replace trigger touch after insert or delete on parcel for each statement execute function touch()`)
		require.NoError(s, err)
		return router
	}, handlertest.OrderPlaced("O-104"))
}

func TestParallelTestTakesTheNewDatabase(t *testing.T) {
	t.Parallel()
	pool := pgtest.Pool(t, 1)
	role, config := newRole(t, pool), pool.Config().ConnConfig
	var rival atomic.Pointer[pgx.Conn]
	address := withTLS(t, net.JoinHostPort(config.Host, fmt.Sprint(config.Port)), func() {
		if databases := databasesOf(t, pool, role); len(databases) > 0 && rival.Load() == nil {
			first := config.Copy()
			first.Database = databases[0]
			conn, err := pgx.ConnectConfig(t.Context(), first)
			if err == nil {
				rival.Store(conn)
				_, _ = conn.Exec(t.Context(), "select pg_advisory_lock(0)")
			}
		}
	})
	server := fmt.Sprintf("postgres://%s:secret@%s/%s?sslmode=require", role, address, config.Database)

	idempotencytest.Run(t, server, plain(createLabel), handlertest.OrderPlaced("O-104"))

	require.Len(t, databasesOf(t, pool, role), 2)
	require.NoError(t, rival.Load().Close(t.Context()))
}

// newRole returns a role that may create databases. They are dropped with the test.
func newRole(t *testing.T, pool *pgxpool.Pool) string {
	t.Helper()
	role := "test_" + strings.ToLower(rand.Text())
	_, err := pool.Exec(t.Context(), "create role "+role+" login createdb password 'secret'")
	require.NoError(t, err)
	t.Cleanup(func() {
		ctx := context.WithoutCancel(t.Context())
		for _, name := range databasesOf(t, pool, role) {
			_, err = pool.Exec(ctx, "drop database "+name+" with (force)")
			require.NoError(t, err)
		}
		_, err = pool.Exec(ctx, "drop role "+role)
		require.NoError(t, err)
	})
	return role
}

func databasesOf(t *testing.T, pool *pgxpool.Pool, role string) []string {
	t.Helper()
	rows, _ := pool.Query(context.WithoutCancel(t.Context()), "select datname from pg_database where pg_get_userbyid(datdba) = $1", role)
	databases, err := pgx.CollectRows(rows, pgx.RowTo[string])
	require.NoError(t, err)
	return databases
}

func TestTLS(t *testing.T) {
	t.Parallel()
	config := pgtest.Config(t, 1).ConnConfig
	address := withTLS(t, net.JoinHostPort(config.Host, fmt.Sprint(config.Port)), func() {})
	server := fmt.Sprintf("postgres://%s:%s@%s/%s?sslmode=require", config.User, config.Password, address, config.Database)

	idempotencytest.Run(t, server, plain(createLabel), handlertest.OrderPlaced("O-104"))
}

// withTLS returns the address of a proxy that takes only connections with TLS. It calls onAccept before it serves one.
func withTLS(t *testing.T, upstream string, onAccept func()) string {
	t.Helper()
	certificate := httptest.NewTLSServer(nil)
	config := &tls.Config{Certificates: certificate.TLS.Certificates, MinVersion: tls.VersionTLS12}
	certificate.Close()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	var conns sync.WaitGroup
	conns.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			onAccept()
			conns.Go(func() { serveTLS(client, config, upstream) })
		}
	})
	t.Cleanup(func() {
		_ = listener.Close()
		conns.Wait()
	})
	return listener.Addr().String()
}

func serveTLS(client net.Conn, config *tls.Config, upstream string) {
	defer func() { _ = client.Close() }()
	request := make([]byte, 8)
	if _, err := io.ReadFull(client, request); err != nil || string(request) != "\x00\x00\x00\x08\x04\xd2\x16\x2f" {
		return
	}
	if _, err := client.Write([]byte{'S'}); err != nil {
		return
	}
	server, err := net.Dial("tcp", upstream)
	if err != nil {
		return
	}
	secure := tls.Server(client, config)
	var answers sync.WaitGroup
	answers.Go(func() {
		_, _ = io.Copy(secure, server)
		_ = client.Close()
	})
	_, _ = io.Copy(server, secure)
	_ = server.Close()
	answers.Wait()
}

// The kit passes the parameters of pools on to the service.
func TestParameters(t *testing.T) {
	t.Parallel()
	idempotencytest.Run(t, server(t)+"&pool_max_conns=7&default_query_exec_mode=simple_protocol&application_name=a%20b", onPGX(func(s *idempotencytest.Service, pool *pgxpool.Pool) handler {
		require.EqualValues(s, 7, pool.Config().MaxConns)
		var name string
		require.NoError(s, pool.QueryRow(s.Context(), "show application_name").Scan(&name))
		require.Equal(s, "a b", name)
		return createLabel
	}), handlertest.OrderPlaced("O-104"))
}
