//go:build !docs

package docs

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The tests of an example cover its guide only while both have the same functions.
func TestGuidesShowTheCodeOfExamples(t *testing.T) {
	t.Parallel()
	for _, broker := range []string{"nats", "redis"} {
		example, err := os.ReadFile(filepath.Join(root, "examples", broker, "main.go"))
		require.NoError(t, err)
		_, functions, found := strings.Cut(string(example), "\n// new")
		require.True(t, found)
		require.Contains(t, pages(t)["docs/guides/"+broker+".md"], functions)
	}
}
