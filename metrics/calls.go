package metrics

import (
	"context"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/watermill-idempotency/idempotency"
)

// A handler may build a call's name from its message, so there's a limit on the names that get
// series of their own.
const (
	maxCallNames   = 100
	otherCallNames = "(other)"
)

// callOutcomes has the possible outcomes for each value of the "function" label.
var callOutcomes = map[string][]idempotency.CallOutcome{
	"do":   {idempotency.CallSucceeded, idempotency.CallFailed, idempotency.CallTimedOut, idempotency.CallNotExecuted},
	"find": {idempotency.CallSucceeded, idempotency.CallFailed, idempotency.CallTimedOut, idempotency.CallNotFound},
}

// ObserveCall records an external call in idempotency_call_seconds. Pass it to
// [idempotency.WithCallObservers] if the collector comes from [New]. [For] has already done that.
//
// The "call" label is the call's name, "function" is "do" or "find", and "outcome" is the name of
// the [idempotency.CallOutcome]. Once there are 100 names, further ones share the label "(other)".
//
// The first call with a name creates the series for all its outcomes, so rate and increase see even
// the first failure. They miss the calls before the name's first scrape, for which Prometheus has no
// earlier sample to compare with. The dashboard's queries add those.
func (m *Metrics) ObserveCall(_ context.Context, r idempotency.CallResult) {
	function := "do"
	if r.IsLookup {
		function = "find"
	}

	name := m.calls.admit(r.ID.Name)
	for _, outcome := range callOutcomes[function] {
		series := m.calls.durations.WithLabelValues(name, function, outcome.String())
		if outcome == r.Outcome {
			series.Observe(r.Duration.Seconds())
		}
	}
}

// callMetrics holds the histogram of external calls.
type callMetrics struct {
	durations *prometheus.HistogramVec

	mu    sync.Mutex // guards names
	names map[string]bool
}

func newCallMetrics() *callMetrics {
	return &callMetrics{
		names: make(map[string]bool),

		durations: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "idempotency_call_seconds",
			Help: "Duration of each run of an external call's Do or Find function, by outcome. " +
				"Reusing a stored response doesn't count as a call.",

			// A call's default Timeout is 30 seconds, so the bucket above that has the calls that reach it.
			Buckets: []float64{.01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60, 120},
		}, []string{"call", "function", "outcome"}),
	}
}

// admit returns the label for a call's name.
func (c *callMetrics) admit(name string) string {
	c.mu.Lock()
	defer c.mu.Unlock()

	if !c.names[name] && len(c.names) >= maxCallNames {
		return otherCallNames
	}

	c.names[name] = true
	return name
}
