package rules

import (
	"cmp"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/metrics"
)

// metric is what a query depends on. Labels is separated by spaces.
type metric struct{ Name, Type, Labels string }

func TestManualListsEveryMetric(t *testing.T) {
	t.Parallel()
	row := regexp.MustCompile("(?m)^\\| `(idempotency_\\w+)` \\| (\\w+) \\|([^|]*)\\| \\S")

	var listed []metric
	for _, cells := range row.FindAllStringSubmatch(readFile(t, manualPath), -1) {
		listed = append(listed, metric{Name: cells[1], Type: cells[2], Labels: labelNames(cells[3])})
	}

	require.ElementsMatch(t, describeMetrics(t), listed, "update the table in docs/alerts.md")
}

// describeMetrics returns every metric that the collector can export.
func describeMetrics(t *testing.T) (described []metric) {
	t.Helper()
	collector := metrics.New(idempotencytest.NewMemStore(), time.Hour)
	types := gatherTypes(t, collector)

	descriptions := make(chan *prometheus.Desc)
	go func() {
		defer close(descriptions)
		collector.Describe(descriptions)
	}()

	// A Desc reveals its name and labels only in its text.
	parts := regexp.MustCompile(`fqName: "(\w+)".*variableLabels: {(.*)}}$`)
	for description := range descriptions {
		match := parts.FindStringSubmatch(description.String())
		require.NotNil(t, match, description)

		// The metrics without a sample are those about the state of the store or the process, which
		// the collector can only export as gauges.
		name := match[1]
		described = append(described, metric{Name: name, Type: cmp.Or(types[name], "gauge"), Labels: labelNames(match[2])})
	}
	return described
}

// gatherTypes returns the type of each metric that has a sample after one event and one call. That
// includes every counter and histogram. It takes a sample because a Desc has no type.
func gatherTypes(t *testing.T, collector *metrics.Metrics) map[string]string {
	t.Helper()
	collector.Observe(t.Context(), idempotency.Result{Outcome: idempotency.Processed, BatchSize: 1})
	collector.ObserveCall(t.Context(), idempotency.CallResult{Outcome: idempotency.CallSucceeded})

	registry := prometheus.NewPedanticRegistry()
	require.NoError(t, registry.Register(collector))
	families, err := registry.Gather()
	require.NoError(t, err)

	types := make(map[string]string)
	for _, family := range families {
		types[family.GetName()] = strings.ToLower(family.GetType().String())
	}
	return types
}

func labelNames(list string) string {
	return strings.Join(regexp.MustCompile(`\w+`).FindAllString(list, -1), " ")
}
