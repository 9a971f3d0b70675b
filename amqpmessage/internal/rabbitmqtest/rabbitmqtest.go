// Package rabbitmqtest connects the tests of this module to RabbitMQ. The module does not require the root one, so it cannot use that
// test kit.
package rabbitmqtest

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
)

// hasFailed is set once a test has failed for lack of a server.
var hasFailed atomic.Bool

// URL returns the address of the server, or skips the test under -short. If the address isn't set,
// the first test fails and the others are skipped.
func URL(t *testing.T) string {
	t.Helper()
	if testing.Short() {
		t.Skip("needs RabbitMQ: not run with -short")
	}

	if url := os.Getenv("IDEMPOTENCY_AMQP_URL"); url != "" {
		return url
	}

	if hasFailed.Swap(true) {
		t.Skip("IDEMPOTENCY_AMQP_URL is not set")
	}
	t.Fatal(`IDEMPOTENCY_AMQP_URL is not set; run "make test-all PARTS=rabbitmq", or add -short to skip the tests that need RabbitMQ`)
	return ""
}

// RunExample runs an example on queues of its own, and returns what it prints. It replaces os.Stdout, so the test must not be parallel.
// It checks that the example has declared a queue that keeps its dead letters.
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
	checkKeepsDeadLetters(t, conn, topic+".dead")
	return string(text)
}

// checkKeepsDeadLetters looks at a message more often than RabbitMQ's default limit allows.
func checkKeepsDeadLetters(t *testing.T, conn *amqp091.Connection, queue string) {
	t.Helper()
	for looks := range 25 {
		channel, err := conn.Channel()
		require.NoError(t, err)
		if looks == 0 {
			require.NoError(t, channel.PublishWithContext(t.Context(), "", queue, true, false, amqp091.Publishing{}))
		}
		require.Eventually(t, func() (found bool) {
			_, found, err = channel.Get(queue, false)
			return found || err != nil
		}, 2*time.Minute, time.Millisecond, "%s is empty after %d looks", queue, looks)
		require.NoError(t, err)
		require.NoError(t, channel.Close())
	}
}
