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
	page, err := os.ReadFile("../../../docs/limits.md")
	require.NoError(t, err)

	var rows []string
	for _, row := range regexp.MustCompile(`(?m)^\| \*\*(.+?)\*\*`).FindAllStringSubmatch(string(page), -1) {
		rows = append(rows, row[1])
	}

	require.ElementsMatch(t, pooltest.Differences(), rows)
}
