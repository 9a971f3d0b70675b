package drivers

import (
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/pooltest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
)

// Each known difference has an example that fails once the difference is gone, so a row of the
// manual's table can't outlive its cause.
func TestManualListsOnlyDifferencesThatExist(t *testing.T) {
	t.Parallel()
	table := manualtest.Find(t, `(?s)\n## Differences from a pool\n.*?\n(\|.*?)(?:\n\n|$)`)

	rows := regexp.MustCompile(`(?m)^\| \*\*(.+?)\*\*`).FindAllStringSubmatch(table, -1)

	require.NotEmpty(t, rows)
	for _, row := range rows {
		require.Contains(t, pooltest.Differences(), row[1])
	}
}
