//go:build !docs

package docs

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/IBM/sarama"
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

// The example's test runs these arguments through a rolling deployment, and looks at dead letters on each version of RabbitMQ.
func TestGuidesDeclareTheQueueOfTheExample(t *testing.T) {
	t.Parallel()
	table := regexp.MustCompile(`(?s)amqp091\.Table\{.*?\}`)
	arguments := func(code string) []string {
		code = strings.ReplaceAll(code, "\n//", "\n")
		return strings.Fields(strings.ReplaceAll(strings.Join(table.FindAllString(code, 2), " "), `topic + ".dead"`, `"orders.dead"`))
	}
	example, err := os.ReadFile(filepath.Join(root, "examples/amqp/main.go"))
	require.NoError(t, err)
	want := arguments(string(example))

	require.NotEmpty(t, want)
	require.Equal(t, want, arguments(pages(t)["docs/guides/rabbitmq.md"]))
	require.Equal(t, want, arguments(sources(t, "amqpmessage/doc.go")[0]))
}

// Below version 2.2, Sarama doesn't renew SASL sessions, so the broker drops the connection whenever one expires.
func TestKafkaRecipesRenewSASLSessions(t *testing.T) {
	t.Parallel()
	setting := regexp.MustCompile(`= sarama\.V(\d+_\d+_\d+)_0`)
	require.Regexp(t, setting, pages(t)["docs/guides/kafka.md"])

	for place, text := range pagesAndExamples(t, goFiles(t)) {
		for _, match := range setting.FindAllStringSubmatch(text, -1) {
			version, err := sarama.ParseKafkaVersion(strings.ReplaceAll(match[1], "_", "."))
			require.NoError(t, err)
			require.True(t, version.IsAtLeast(sarama.V2_2_0_0), "%s sets version %s", place, version)
		}
	}
}
