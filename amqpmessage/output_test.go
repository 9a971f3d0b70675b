package amqpmessage_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestExample(t *testing.T) {
	q := newQueue(t, nil)
	topic := q.name + ".example"
	t.Setenv("EXAMPLE_TOPIC", topic)
	t.Cleanup(func() {
		for _, name := range []string{topic, topic + ".dead"} {
			_, err := q.QueueDelete(name, false, false, false)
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
