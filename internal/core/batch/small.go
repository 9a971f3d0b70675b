package batch

import (
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// smallBatches notices that a handler gains little from its batches.
type smallBatches struct {
	hasReported bool
	lone        loneEvents
	busy        busyKeys
}

// count notes a batch that has ended. At most once, it returns a log line.
func (s *smallBatches) count(b *batch, members []*Member) (advice string) {
	const takeSeveral = "use AddOrderedBatchHandler, or give the events different ordering keys; see docs/guides/batches.md"
	const passAll = "let the subscriber deliver many at once, filter events in the handler, and remove middleware or decorators that replace messages"
	if s.hasReported {
		return ""
	}
	switch areLone, first := s.lone.count(b, len(members)), members[0]; {
	case areLone && first.slot == nil:
		advice = oneByOne + "its subscriber delivers too few at once, so use kafkamessage.Parallel or amqpmessage.ParallelByKey"
	case areLone && first.place != nil:
		advice = oneByOne + passAll
	case areLone:
		advice = oneByOne + "let the subscriber deliver many at once, and " + takeSeveral
	case !s.busy.count(members):
	case first.place != nil:
		advice = "idempotency: batches stay small, although many events wait; " + passAll
	default:
		advice = "idempotency: batches stay small, because events wait for others with their ordering key; " + takeSeveral
	}
	s.hasReported = advice != ""
	return advice
}

// busyKeys describes the latest small batches in a row.
type busyKeys struct{ batches, events, inLine int }

// count reports whether the subscriber has had the events for much larger batches.
func (k *busyKeys) count(members []*Member) (areBusy bool) {
	if len(members) > limits.SmallBatch || k.batches == limits.ManyAlone {
		*k = busyKeys{}
		return false
	}
	k.batches, k.events = k.batches+1, k.events+len(members)
	for _, m := range members {
		// An invited event has not waited for an ack, so its line says nothing.
		if line := m.Arrival.Line(); line != nil && (m.place == nil || m.place.earlier == nil) {
			k.inLine += line.Length()
		}
	}
	return k.batches == limits.ManyAlone && k.inLine >= 4*k.events
}

// loneEvents notices that a subscriber keeps events apart. At a low rate they are alone by chance, so it only counts that as a sign if
// the handler is busy.
type loneEvents struct {
	// These fields describe the latest batches in a row that had one event.
	inARow    int
	since     time.Time
	busy      time.Duration
	hasWaited bool
}

// count notes a batch that has ended. It reports whether events are kept apart.
func (l *loneEvents) count(b *batch, events int) (areKeptApart bool) {
	if events > 1 {
		l.inARow = 0
		return false
	}
	if l.inARow == 0 {
		*l = loneEvents{since: b.beganAt}
	}
	l.busy, l.hasWaited = l.busy+time.Since(b.beganAt), l.hasWaited || b.hasWaited
	if l.inARow++; l.inARow < limits.ManyAlone {
		return false
	}
	// With one message at a time, the handler also waits for the broker, which may take a few times as long. With two, it hardly rests.
	enough := time.Since(l.since) / 4
	if l.hasWaited {
		enough *= 3
	}
	l.inARow = 0
	return l.busy >= enough
}
