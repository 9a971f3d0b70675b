package metrics

import (
	"context"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// readOutboxes returns the gauges for the store's outboxes. If only some outboxes can be read, it
// returns their gauges along with the error.
func (m *Metrics) readOutboxes(ctx context.Context) ([]prometheus.Metric, error) {
	store, ok := stores.Find[idempotency.OutboxLister](m.store)
	if !ok {
		return nil, nil
	}

	outboxes, err := store.ListOutboxes(ctx)

	var metrics []prometheus.Metric
	for _, outbox := range outboxes {
		metrics = append(metrics, boolGauge(outboxReadableDesc, !outbox.IsUnreadable, outbox.Name))
		if !outbox.IsUnreadable {
			metrics = append(metrics, gauge(outboxMessagesDesc, float64(outbox.Messages), outbox.Name))
			metrics = append(metrics, setAsideGauges(outbox)...)
		}
		if outbox.Messages > 0 {
			metrics = append(metrics, timestampGauge(oldestInOutboxDesc, outbox.Oldest, outbox.Name))
		}
		if outbox.Delayed != nil {
			metrics = append(metrics, delayedGauges(outbox.Name, *outbox.Delayed)...)
		}
	}
	return metrics, err
}

func setAsideGauges(outbox idempotency.OutboxStats) []prometheus.Metric {
	readable := boolGauge(setAsideReadableDesc, !outbox.IsSetAsideUnreadable, outbox.Name)
	if outbox.IsSetAsideUnreadable {
		return []prometheus.Metric{readable}
	}
	return []prometheus.Metric{readable, gauge(setAsideMessagesDesc, float64(outbox.SetAside), outbox.Name)}
}

// delayedGauges returns the gauges for an outbox's delayed messages.
func delayedGauges(outbox string, delayed idempotency.DelayedStats) []prometheus.Metric {
	if delayed.IsUnreadable {
		return []prometheus.Metric{gauge(delayedReadableDesc, 0, outbox)}
	}

	overdue := max(delayed.CheckedAt.Sub(delayed.NextDue), 0)
	metrics := []prometheus.Metric{
		gauge(delayedReadableDesc, 1, outbox),
		gauge(delayedMessagesDesc, float64(delayed.Messages), outbox),
		gauge(delayedOverdueDesc, overdue.Seconds(), outbox),
	}
	if delayed.Messages > 0 {
		metrics = append(metrics, timestampGauge(nextDelayedDesc, delayed.NextDue, outbox))
	}
	return metrics
}
