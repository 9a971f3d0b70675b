// Package pgtest gives tests a PostgreSQL server, and each test a schema of its own. It imports no store, so the tests of package
// tables can use it.
package pgtest

import (
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// URLVariable is the environment variable that holds the address of the server.
const URLVariable = string(servers.PostgreSQL)

// URL returns the address of the server. Without one the test fails; under -short it is skipped.
func URL(tb testing.TB) string {
	tb.Helper()
	return servers.Address(tb, servers.PostgreSQL)
}

// Config returns a pool configuration for the server, with at most n connections.
func Config(tb testing.TB, n int32) *pgxpool.Config {
	tb.Helper()
	config, err := pgxpool.ParseConfig(URL(tb))
	require.NoError(tb, err)
	config.MaxConns = n
	return config
}

// Open returns a pool that is closed with the test.
func Open(tb testing.TB, config *pgxpool.Config) *pgxpool.Pool {
	tb.Helper()
	pool, err := pgxpool.NewWithConfig(tb.Context(), config)
	require.NoError(tb, err)
	tb.Cleanup(pool.Close)
	return pool
}

// Pool is [Open] with [Config].
func Pool(tb testing.TB, n int32) *pgxpool.Pool {
	tb.Helper()
	return Open(tb, Config(tb, n))
}

// Schema makes an empty schema, drops it with the test, and returns its name. The search path does not lead to it.
func Schema(tb testing.TB) string {
	tb.Helper()
	return SchemaAt(tb, URL(tb))
}

// SchemaAt is [Schema] on another server.
func SchemaAt(tb testing.TB, url string) string {
	tb.Helper()
	name := newName()
	execute(tb, url, "create schema "+name)
	tb.Cleanup(func() { dropSchema(tb, url, name) })
	return name
}

// Database makes an empty database with the given options of CREATE DATABASE, drops it with the test, and
// returns its name.
func Database(tb testing.TB, options string) string {
	tb.Helper()
	url := URL(tb)
	name := newName()
	execute(tb, url, "create database "+name+" "+options)
	tb.Cleanup(func() { execute(tb, url, "drop database if exists "+name+" with (force)") })
	return name
}

// Terminate returns a statement that ends a session and waits until it is gone. PostgreSQL 13 has no function that waits.
func Terminate(pid uint32) string {
	return fmt.Sprintf("do $$ begin while pg_terminate_backend(%d) loop perform pg_sleep(0.01); end loop; end $$", pid)
}

func newName() string { return "test_" + strings.ToLower(rand.Text()) }

func dropSchema(tb testing.TB, url, name string) {
	tb.Helper()
	execute(tb, url, "drop schema if exists "+name+" cascade")
}

// idle keeps the connections of execute by their URL, because a new session costs the server more than most statements do. They are
// hijacked, since a PgConn has timers and channels that belong to the simulation in which it was made.
var idle shelf[*pgconn.HijackedConn]

// execute returns the first value of the result, if there is one.
func execute(tb testing.TB, url, sql string) (value string) {
	tb.Helper()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(tb.Context()), await.Patience)
	defer cancel()
	conn, err := connect(ctx, url)
	require.NoError(tb, err)
	results, err := conn.Exec(ctx, sql).ReadAll()
	require.NoError(tb, err)
	if rows := results[0].Rows; len(rows) > 0 {
		value = string(rows[0][0])
	}
	// After a slow write, pgx reads in the background, and would take the next answer.
	require.NoError(tb, conn.SyncConn(ctx))
	hijacked, err := conn.Hijack()
	require.NoError(tb, err)
	idle.put(url, hijacked)
	return value
}

func connect(ctx context.Context, url string) (*pgconn.PgConn, error) {
	if hijacked, ok := idle.take(url); ok {
		// A test may have restarted the server.
		if conn, err := pgconn.Construct(hijacked); err == nil && conn.Ping(ctx) == nil {
			return conn, nil
		}
	}
	// The URL may have parameters that only package pgx knows.
	config, err := pgx.ParseConfig(url)
	if err != nil {
		return nil, err
	}
	return pgconn.ConnectConfig(ctx, &config.Config)
}

// shelf holds things that no test uses at present.
type shelf[T any] struct {
	mu     sync.Mutex
	things map[string][]T
}

func (s *shelf[T]) put(kind string, thing T) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.things == nil {
		s.things = map[string][]T{}
	}
	s.things[kind] = append(s.things[kind], thing)
}

func (s *shelf[T]) take(kind string) (thing T, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ok = len(s.things[kind]) > 0; ok {
		thing, s.things[kind] = s.things[kind][0], s.things[kind][1:]
	}
	return thing, ok
}

func (s *shelf[T]) takeAll() []T {
	s.mu.Lock()
	defer s.mu.Unlock()
	defer clear(s.things)
	return slices.Concat(slices.Collect(maps.Values(s.things))...)
}
