package parking_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestExample(t *testing.T) {
	t.Setenv("PGOPTIONS", "-c search_path="+pgtest.Schema(t))

	require.Equal(t, `processed: order-2 placed
parked: order-1 retrying
parked: order-1 behind
processed: order-1 placed
processed: order-1 paid
`, printed(t, Example))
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
