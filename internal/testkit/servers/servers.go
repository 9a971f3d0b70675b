// Package servers gives tests the addresses of the servers that "make services" has started, or that the user has named.
package servers

import (
	"os"
	"sync/atomic"
	"testing"
)

// Server is the environment variable that holds the address of a server.
type Server string

// The file .services/env sets these variables.
const (
	PostgreSQL Server = "IDEMPOTENCY_POSTGRES_URL"
	MySQL      Server = "IDEMPOTENCY_MYSQL_URL"
	Kafka      Server = "IDEMPOTENCY_KAFKA_BROKERS"
	RabbitMQ   Server = "IDEMPOTENCY_AMQP_URL"
	NATS       Server = "IDEMPOTENCY_NATS_URL"
	Redis      Server = "IDEMPOTENCY_REDIS_URL"
)

// hasFailed is set once a test has failed for lack of a server.
var hasFailed atomic.Bool

// Address returns the address of a server, or skips the test under -short.
//
// If the address isn't set, the first test that asks for it fails and the others are skipped. That
// fails the package without burying the advice under hundreds of copies.
func Address(tb testing.TB, s Server) string {
	tb.Helper()
	SkipIfShort(tb)

	if address := os.Getenv(string(s)); address != "" {
		return address
	}

	if hasFailed.Swap(true) {
		tb.Skipf("%s is not set", s)
	}
	tb.Fatalf("%s is not set, so the tests that need this server can't run.\n"+
		"Run %q, which starts it, or add -short to skip them.", s, s.command())
	return ""
}

// command returns the quickest test command that starts the server.
func (s Server) command() string {
	if s == PostgreSQL {
		return "make test"
	}
	return "make test-all"
}

// SkipIfShort skips a test under -short, which needs only Go. Tests that start a server or another program themselves call it.
func SkipIfShort(tb testing.TB) {
	tb.Helper()
	if testing.Short() {
		tb.Skip("needs more than Go: not run with -short")
	}
}
