package metrics

import (
	"context"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/watermill-idempotency/idempotency"
)

var (
	outboxMessages = gauge("outbox_messages", "Messages that wait in the outbox. Numbers above 10,000 are estimates.", "outbox")
	outboxReadable = gauge("outbox_readable", "0 if the role may insert into the outbox but not read it, else 1.", "outbox")
	oldestInOutbox = gauge("oldest_outbox_timestamp_seconds", "When the oldest message that waits in the outbox was stored.", "outbox")
)

// readOutboxes returns the figures of the outboxes that answer, even if others do not.
func (m *Metrics) readOutboxes(ctx context.Context) (metrics []prometheus.Metric, err error) {
	store := find[idempotency.OutboxLister](m.store)
	if store == nil {
		return nil, nil
	}
	stats, err := store.ListOutboxes(ctx)
	for _, s := range stats {
		metrics = append(metrics, flag(outboxReadable, !s.IsUnreadable, s.Name))
		if !s.IsUnreadable {
			metrics = append(metrics, value(outboxMessages, float64(s.Messages), s.Name))
		}
		if s.Messages > 0 {
			metrics = append(metrics, at(oldestInOutbox, s.Oldest, s.Name))
		}
	}
	return metrics, err
}
