package metrics

import (
	"context"
	"errors"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/watermill-idempotency/idempotency/parking"
)

var (
	parkedEvents  = gauge("parked_events", "Parked events, by what they wait for: a retry, a service, a person, or an earlier event with the same ordering key.", "name", "waits_for")
	parkedBytes   = gauge("parked_bytes", "Size of the parked messages.", "name")
	oldestParked  = gauge("oldest_parked_timestamp_seconds", "When the oldest parked event was parked.", "name")
	parkingServed = gauge("parking_served", "1 if a subscriber with this subscriber ID ran in the last minute, else 0.", "name")
	parkingFull   = gauge("parking_full", "1 if a limit kept a message from being parked in the last minute, else 0. A discard or an emptied parking resets it.", "name")
)

// readParked returns nothing while the store has no table of parked events.
func (m *Metrics) readParked(ctx context.Context) (metrics []prometheus.Metric, err error) {
	var stats []parking.Stats
	table, err := parking.TableOf(m.store)
	if err == nil {
		stats, err = table.Stats(ctx)
	}
	if errors.Is(err, errors.ErrUnsupported) {
		return nil, nil
	}
	for _, s := range stats {
		metrics = append(metrics,
			value(parkedEvents, float64(s.Retrying), s.Name, "retry"),
			value(parkedEvents, float64(s.Unavailable), s.Name, "service"),
			value(parkedEvents, float64(s.Stuck), s.Name, "person"),
			value(parkedEvents, float64(s.Behind), s.Name, "key"),
			value(parkedBytes, float64(s.Bytes), s.Name),
			flag(parkingServed, s.IsServed, s.Name),
			flag(parkingFull, s.IsFull, s.Name),
		)
		if s.Events > 0 {
			metrics = append(metrics, at(oldestParked, s.Oldest, s.Name))
		}
	}
	return metrics, err
}
