// Package rabbitmqtest connects the tests of this module to RabbitMQ. The module does not require the root one, so it cannot use that
// test kit.
package rabbitmqtest

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"testing"

	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
)

// URL returns the address of the server. Without one the test fails; under -short it is skipped.
func URL(t *testing.T) string {
	t.Helper()
	if testing.Short() {
		t.Skip("needs RabbitMQ: not run with -short")
	}
	url := os.Getenv("IDEMPOTENCY_AMQP_URL")
	if url == "" {
		t.Fatal("IDEMPOTENCY_AMQP_URL is not set; run: make services && . .services/env")
	}
	return url
}

// RunExample runs an example on queues of its own, and returns what it prints. It replaces os.Stdout, so the test must not be parallel.
func RunExample(t *testing.T, example func()) string {
	t.Helper()
	conn, err := amqp091.Dial(URL(t))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	channel, err := conn.Channel()
	require.NoError(t, err)
	topic := "example-" + rand.Text()
	t.Setenv("EXAMPLE_TOPIC", topic)
	t.Cleanup(func() {
		for _, name := range []string{topic, topic + ".dead"} {
			_, err := channel.QueueDelete(name, false, false, false)
			require.NoError(t, err)
		}
	})

	file, err := os.Create(filepath.Join(t.TempDir(), "stdout"))
	require.NoError(t, err)
	defer func(stdout *os.File) { os.Stdout = stdout }(os.Stdout)
	os.Stdout = file
	example()
	require.NoError(t, file.Close())
	text, err := os.ReadFile(file.Name())
	require.NoError(t, err)
	return string(text)
}
