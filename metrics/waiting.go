package metrics

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/watermill-idempotency/idempotency"
)

// waitingEvents tracks the events that this process is retrying. It's safe for concurrent use, and
// the zero value is empty.
type waitingEvents struct {
	// events maps each idempotency.Key to its waitingEvent.
	events sync.Map

	// count is the size of events. Every finished message calls remove, which can skip the map
	// while nothing is being retried.
	count atomic.Int64
}

// waitingEvent is an event whose latest outcome is [idempotency.Retried]. Either this process is
// retrying it, or its handler has been running for a minute.
type waitingEvent struct {
	receivedAt time.Time

	// isUnavailable is true if the event is held because another service is down.
	isUnavailable bool
}

func (w *waitingEvents) add(r idempotency.Result) {
	event := waitingEvent{
		receivedAt:    r.ReceivedAt,
		isUnavailable: errors.Is(r.Err, idempotency.ErrUnavailable),
	}

	_, wasWaiting := w.events.Swap(r.Key, event)
	if !wasWaiting {
		w.count.Add(1)
	}
}

func (w *waitingEvents) remove(key idempotency.Key) {
	if w.count.Load() <= 0 {
		return
	}

	_, wasWaiting := w.events.LoadAndDelete(key)
	if wasWaiting {
		w.count.Add(-1)
	}
}

// collect reports the oldest waiting event of each subscriber ID, and how many are held for
// another service.
func (w *waitingEvents) collect(ch chan<- prometheus.Metric) {
	oldest := make(map[string]time.Time)
	unavailable := make(map[string]float64)

	for key, value := range w.events.Range {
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
