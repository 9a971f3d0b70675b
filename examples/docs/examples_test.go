//go:build !docs

package docs

import (
	"regexp"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
)

// Below version 2.2, Sarama doesn't renew SASL sessions, so the broker drops the connection whenever one expires.
func TestKafkaRecipesRenewSASLSessions(t *testing.T) {
	t.Parallel()
	setting := regexp.MustCompile(`= sarama\.V(\d+_\d+_\d+)_0`)
	require.NotEmpty(t, manualtest.Blocks(t, "go", "= sarama.V"))

	for place, text := range pagesAndExamples(t, goFiles(t)) {
		for _, match := range setting.FindAllStringSubmatch(text, -1) {
			version, err := sarama.ParseKafkaVersion(strings.ReplaceAll(match[1], "_", "."))
			require.NoError(t, err)
			require.True(t, version.IsAtLeast(sarama.V2_2_0_0), "%s sets version %s", place, version)
		}
	}
}
