package metrics_test

import (
	"cmp"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/metrics"
)

func TestPackageCommentListsEveryMetric(t *testing.T) {
	t.Parallel()
	descriptions := make(chan *prometheus.Desc, 100)
	metrics.New(emptyStore{}, 0).Describe(descriptions)
	close(descriptions)
	// A Desc reveals its name and labels only in its text.
	parts := regexp.MustCompile(`fqName: "idempotency_(\w+)".*variableLabels: [{\[](.*)[}\]]}$`)
	exported := []string{"name: labels"}
	for description := range descriptions {
		match := parts.FindStringSubmatch(description.String())
		require.NotNil(t, match, description)
		labels := regexp.MustCompile(`\w+`).FindAllString(strings.ReplaceAll(match[2], "<nil>", ""), -1)
		exported = append(exported, match[1]+": "+cmp.Or(strings.Join(labels, ", "), "none"))
	}

	comment, err := os.ReadFile("doc.go")
	require.NoError(t, err)
	var listed []string
	for _, row := range regexp.MustCompile(`(?m)^//\t(\w+)  +(\w+(?:, \w+)*)  +\w`).FindAllStringSubmatch(string(comment), -1) {
		listed = append(listed, row[1]+": "+row[2])
	}

	require.ElementsMatch(t, exported, listed, "the table in doc.go must list each metric with its labels")
}
