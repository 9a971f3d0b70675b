package amqpv3_test

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"testing"

	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
)

func TestExample(t *testing.T) {
	if testing.Short() {
		t.Skip("needs RabbitMQ: not run with -short")
	}
	url := os.Getenv("IDEMPOTENCY_AMQP_URL")
	require.NotEmpty(t, url, "IDEMPOTENCY_AMQP_URL is not set; run: make services && . .services/env")
	conn, err := amqp091.Dial(url)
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

	require.Equal(t, "map[order-1:[placed paid] order-2:[placed paid]]\n", printed(t, Example))
}

// printed returns what an example prints. It replaces os.Stdout, so the test must not be parallel.
func printed(t *testing.T, example func()) string {
	t.Helper()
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
