package metrics

import (
	"context"
	"errors"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/watermill-idempotency/idempotency/parking"
)

// readParked returns the gauges for parked events. There are none if the store has no parking
// table.
func (m *Metrics) readParked(ctx context.Context) ([]prometheus.Metric, error) {
	stats, err := m.parkingStats(ctx)
	if errors.Is(err, errors.ErrUnsupported) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	var metrics []prometheus.Metric
	for _, parked := range stats {
		metrics = append(metrics,
			gauge(parkedEventsDesc, float64(parked.Retrying), parked.Name, "retry"),
			gauge(parkedEventsDesc, float64(parked.Unavailable), parked.Name, "service"),
			gauge(parkedEventsDesc, float64(parked.Stuck), parked.Name, "person"),
			gauge(parkedEventsDesc, float64(parked.Behind), parked.Name, "key"),
			gauge(parkedBytesDesc, float64(parked.Bytes), parked.Name),
			boolGauge(parkingServedDesc, parked.IsServed, parked.Name),
			boolGauge(parkingFullDesc, parked.IsFull, parked.Name),
		)
		if parked.Events > 0 {
			metrics = append(metrics, timestampGauge(oldestParkedDesc, parked.Oldest, parked.Name))
		}
	}
	return metrics, nil
}

func (m *Metrics) parkingStats(ctx context.Context) ([]parking.Stats, error) {
	table, err := parking.TableOf(m.store)
	if err != nil {
		return nil, err
	}
	return table.Stats(ctx)
}
