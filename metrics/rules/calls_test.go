package rules

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// "capture" has run for an hour, and one in four of its calls times out. "refund" has only just made
// its first calls, which rate would miss, and "email" has made none for a long time.
func TestCallPanels(t *testing.T) {
	t.Parallel()
	servers.SkipIfShort(t)
	queries := slices.DeleteFunc(dashboardQueries(t), func(query string) bool { return !strings.Contains(query, "idempotency_call_seconds") })
	require.Len(t, queries, 4)
	rate, failures, median := queries[0], queries[1], queries[2]

	series := make(map[string]string)
	add := func(call, outcome, all, withinOneSecond string) {
		labels := fmt.Sprintf(`job="shop", call=%q, function="do", outcome=%q`, call, outcome)
		series["idempotency_call_seconds_count{"+labels+"}"] = all
		series["idempotency_call_seconds_bucket{"+labels+`, le="+Inf"}`] = all
		series["idempotency_call_seconds_bucket{"+labels+`, le="1"}`] = withinOneSecond
	}
	add("capture", "succeeded", "0+180x60", "0+180x60")
	add("capture", "timed_out", "0+60x60", "0x60")
	add("refund", "succeeded", "_x58 3x2", "_x58 3x2")
	add("refund", "timed_out", "_x58 0x2", "_x58 0x2")
	add("email", "succeeded", "7x60", "7x60")

	expect := func(query string, values map[string]float64) map[string]any {
		var samples []map[string]any
		for labels, value := range values {
			samples = append(samples, map[string]any{"labels": `{job="shop", function="do", ` + labels + "}", "value": value})
		}

		// The comparison drops NaN, which Grafana doesn't draw either.
		return map[string]any{"expr": "round(100 * (" + query + ")) >= 0", "eval_time": "60m", "exp_samples": samples}
	}
	testRules(t, "1m", series, "promql_expr_test", []map[string]any{
		expect(rate, map[string]float64{
			`call="capture", outcome="succeeded"`: 300, `call="capture", outcome="timed_out"`: 100,
			`call="refund", outcome="succeeded"`: 1, `call="refund", outcome="timed_out"`: 0,
			`call="email", outcome="succeeded"`: 0,
		}),
		expect(failures, map[string]float64{`call="capture"`: 25, `call="refund"`: 0}),
		expect(median, map[string]float64{`call="capture"`: 67, `call="refund"`: 50}),
	})
}
