package metrics

import (
	"context"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/watermill-idempotency/idempotency"
)

// Observe records an attempt to process a message. Pass it to [idempotency.WithObservers].
//
// The "outcome" label is the name of the [idempotency.Outcome]. Parked events are labeled "parked"
// instead, so that they aren't counted as dead letters. A conflict (a reused event ID) keeps its
// own label even if it's parked.
func (m *Metrics) Observe(_ context.Context, r idempotency.Result) {
	series := m.seriesFor(handlerKey{subscriberID: r.Key.SubscriberID, topic: r.Topic})
	m.recordOutcome(series, r)

	observePhase(series.claimPhase, r.ClaimDuration)
	observePhase(series.handlerPhase, r.HandlerDuration)
	observePhase(series.commitPhase, r.CommitDuration)

	if r.Outcome == idempotency.Duplicate {
		series.duplicateAges.Observe(time.Since(r.ClaimedAt).Seconds())
	}
	if r.Outcome == idempotency.Processed && r.BatchSize > 0 {
		series.batchSizes().Observe(float64(r.BatchSize))
	}
	if r.IsDeadlock {
		series.deadlocks.Inc()
	}
	if r.IsFinalFailure {
		series.finalFailures.Inc()
	}

	if r.Outcome == idempotency.Retried {
		m.waiting.add(r)
	} else {
		m.waiting.remove(r.Key)
	}
}

func (m *Metrics) recordOutcome(series *handlerSeries, r idempotency.Result) {
	// Parked events get their own label so that they don't trigger the dead-letter alert.
	if r.IsParked && r.Outcome != idempotency.Conflict {
		m.attempts.WithLabelValues(r.Key.SubscriberID, r.Topic, "parked").Inc()
		return
	}

	hasFailed := r.Outcome == idempotency.Failed || r.Outcome == idempotency.Refused
	if hasFailed && !r.IsFinalFailure {
		series.failures.add(r)
	}
	series.outcomes[r.Outcome].Inc()
}

// observePhase records how long a phase took, unless the attempt didn't go through that phase.
func observePhase(histogram prometheus.Observer, duration time.Duration) {
	if duration > 0 {
		histogram.Observe(duration.Seconds())
	}
}

// The values of [idempotency.Outcome] are consecutive, and span this range.
const (
	firstOutcome = idempotency.Processed
	lastOutcome  = idempotency.Conflict
)

// handlerKey identifies a handler and the topic that it consumes.
type handlerKey struct {
	subscriberID string
	topic        string
}

// handlerSeries caches the time series for one [handlerKey], because looking them up by label would
// cost more than everything else that [Metrics.Observe] does.
type handlerSeries struct {
	outcomes      [lastOutcome + 1]prometheus.Counter
	claimPhase    prometheus.Observer
	handlerPhase  prometheus.Observer
	commitPhase   prometheus.Observer
	duplicateAges prometheus.Observer
	deadlocks     prometheus.Counter
	finalFailures prometheus.Counter
	failures      recentFailures

	// batchSizes creates its series on the first call, since most handlers don't process batches.
	batchSizes func() prometheus.Observer
}

// seriesFor returns a handler's series, creating them on first use.
func (m *Metrics) seriesFor(key handlerKey) *handlerSeries {
	series, ok := m.series.Load(key)
	if !ok {
		series, _ = m.series.LoadOrStore(key, m.newSeries(key))
	}
	return series.(*handlerSeries) //nolint:forcetypeassert // nothing else is stored
}

func (m *Metrics) newSeries(key handlerKey) *handlerSeries {
	series := &handlerSeries{
		claimPhase:    m.phases.WithLabelValues(key.subscriberID, "claim"),
		handlerPhase:  m.phases.WithLabelValues(key.subscriberID, "handler"),
		commitPhase:   m.phases.WithLabelValues(key.subscriberID, "commit"),
		duplicateAges: m.duplicateAges.WithLabelValues(key.subscriberID),
		deadlocks:     m.deadlocks.WithLabelValues(key.subscriberID),
		finalFailures: m.finalFailures.WithLabelValues(key.subscriberID),
		failures:      recentFailures{failedAt: make(map[string]time.Time)},
		batchSizes: sync.OnceValue(func() prometheus.Observer {
			return m.batchSizes.WithLabelValues(key.subscriberID)
		}),
	}

	// Start every outcome's counter at 0, because Prometheus can only detect an increase from an
	// earlier sample. The "parked" label isn't an Outcome, and appears with the first parked event.
	for outcome := firstOutcome; outcome <= lastOutcome; outcome++ {
		series.outcomes[outcome] = m.attempts.WithLabelValues(key.subscriberID, key.topic, outcome.String())
	}
	return series
}

// allSeries is an iterator over the series of every handler observed so far.
func (m *Metrics) allSeries(yield func(handlerKey, *handlerSeries) bool) {
	m.series.Range(func(key, series any) bool {
		return yield(key.(handlerKey), series.(*handlerSeries)) //nolint:forcetypeassert // nothing else is stored
	})
}
