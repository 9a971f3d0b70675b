// Package servers gives tests the addresses of the servers that "make services" has started, or that the user has named.
package servers

import (
	"os"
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

// Address returns the address of a server. It skips the test under -short, and fails it if the variable is not set.
func Address(tb testing.TB, s Server) string {
	tb.Helper()
	SkipIfShort(tb)
	address := os.Getenv(string(s))
	if address == "" {
		tb.Fatalf("%s is not set; run: make services && . .services/env", s)
	}
	return address
}

// SkipIfShort skips a test under -short, which needs only Go. Tests that start a server or another program themselves call it.
func SkipIfShort(tb testing.TB) {
	tb.Helper()
	if testing.Short() {
		tb.Skip("needs more than Go: not run with -short")
	}
}
