package metrics

import (
	"errors"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/watermill-idempotency/idempotency"
)

// waitingEvent is an event whose latest outcome is [idempotency.Retried]. Either this process is
// retrying it, or its handler has been running for a minute.
type waitingEvent struct {
	receivedAt time.Time

	// isUnavailable is true if the event is held because another service is down.
	isUnavailable bool
}

func (m *Metrics) addWaiting(r idempotency.Result) {
	event := waitingEvent{
		receivedAt:    r.ReceivedAt,
		isUnavailable: errors.Is(r.Err, idempotency.ErrUnavailable),
	}

	_, wasWaiting := m.waiting.Swap(r.Key, event)
	if !wasWaiting {
		m.waitingCount.Add(1)
	}
}

func (m *Metrics) removeWaiting(key idempotency.Key) {
	if m.waitingCount.Load() <= 0 {
		return
	}

	_, wasWaiting := m.waiting.LoadAndDelete(key)
	if wasWaiting {
		m.waitingCount.Add(-1)
	}
}

// collectWaiting reports the oldest waiting event of each subscriber ID, and how many are held for
// another service.
func (m *Metrics) collectWaiting(ch chan<- prometheus.Metric) {
	oldest := make(map[string]time.Time)
	unavailable := make(map[string]float64)

	for key, value := range m.waiting.Range {
		subscriberID := key.(idempotency.Key).SubscriberID //nolint:forcetypeassert // nothing else is stored
		event := value.(waitingEvent)                      //nolint:forcetypeassert // nothing else is stored

		oldestSoFar, ok := oldest[subscriberID]
		if !ok || event.receivedAt.Before(oldestSoFar) {
			oldest[subscriberID] = event.receivedAt
		}
		if event.isUnavailable {
			unavailable[subscriberID]++
		}
	}

	for subscriberID, receivedAt := range oldest {
		ch <- timestampGauge(oldestWaitingDesc, receivedAt, subscriberID)
		ch <- gauge(unavailableEventsDesc, unavailable[subscriberID], subscriberID)
	}
}
