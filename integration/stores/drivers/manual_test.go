package drivers

import (
	"os"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/pooltest"
)

func TestManualHasTheDifferences(t *testing.T) {
	t.Parallel()
	var rows []string
	// The first page has the silent differences, and the second has those that show as an error.
	for _, name := range []string{"limits.md", "troubleshooting.md"} {
		page, err := os.ReadFile("../../../docs/" + name)
		require.NoError(t, err)
		for _, row := range regexp.MustCompile(`(?m)^\| \*\*(.+?)\*\*`).FindAllStringSubmatch(string(page), -1) {
			rows = append(rows, row[1])
		}
	}

	require.ElementsMatch(t, pooltest.Differences(), rows)
}
