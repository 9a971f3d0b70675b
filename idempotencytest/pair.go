package idempotencytest

import (
	"github.com/ThreeDotsLabs/watermill/message"
)

// eventPair is two events with different IDs that a [raceTest] or a [batchTest] processes together.
type eventPair struct {
	first  *message.Message
	second *message.Message

	// index is the pair's position among the events passed to [Run]. The events before it are
	// delivered beforehand.
	index int

	// isCopy is true if one event is a copy of the other, and false if the user supplied both.
	isCopy bool
}

func (p eventPair) reversed() eventPair {
	return eventPair{first: p.second, second: p.first, index: p.index, isCopy: p.isCopy}
}

// prepareForPair resets the database, starts the service and delivers the events that precede the
// pair. The scenario's fault applies from then on.
func (t *crashTest) prepareForPair(pair eventPair, sc scenario) *Service {
	t.requireNoError(t.db.Restore(sc.ids))

	s := t.startService(newRun())
	for _, event := range t.events[:pair.index] {
		s.deliverUntilAcked(event)
	}

	s.recorder.StartEvent(pair.index, sc.fault)
	return s
}
