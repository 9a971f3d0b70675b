package advice

import (
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// This file helps an operator find the event that keeps crashing a process. A process can't log its
// own death, and logging every event would cost too much, so we log only the likely culprits, just
// before their handlers run.
//
// An event that kills the process is never acked, so it's redelivered first after the restart,
// possibly behind some duplicates. Duplicates don't reach the handler, which makes the first event
// that each handler runs a suspect. A parked event is a suspect if its previous retry never
// finished.
//
// If a handler processes events concurrently, its first event may be innocent. The operator can
// then make events run one at a time, and every event is logged.

// SuspectPrefix starts each suspect's log line, so that one search finds them all. A healthy startup
// logs these lines too, so they must not sound alarming.
const SuspectPrefix = "idempotency: handler starts "

// suspects is what a [Listener] needs to recognize a suspect.
type suspects struct {
	// mu guards started and retries.
	mu sync.Mutex

	// started holds the subscriptions whose first event has been logged.
	started map[subscription]bool

	// retries holds the parked events that are being retried.
	retries map[event.Key]retryState
}

// retryState says whether an event is a parked event's retry, and whether it has to be logged.
type retryState uint8

const (
	notRetry retryState = iota

	// quietRetry isn't a suspect, or has already been logged.
	quietRetry

	// suspectRetry follows a retry that never finished.
	suspectRetry
)

type subscription struct {
	subscriberID string
	topic        string
}

// Identified checks a message's parking hooks to see whether it's the retry of a parked event. A
// retry must not be mistaken for the first event from the broker.
func (l *Listener) Identified(info event.Info, msg *message.Message) {
	hooks, ok := msg.Context().Value(parked.HooksKey{}).(parked.Hooks)
	if !ok || hooks.Retry() == nil {
		return
	}

	state := quietRetry
	if hooks.Retry().Abandoned > 0 {
		state = suspectRetry
	}

	l.suspects.mu.Lock()
	defer l.suspects.mu.Unlock()

	l.suspects.retries[info.Key] = state
}

// Starting logs an event if it's a suspect, and must be called before the handler runs. For a
// batch, it logs all of the event IDs, since any of them may be the culprit.
func (l *Listener) Starting(info event.Info, eventIDs []string) {
	// Hold the lock while logging, so that a later event can't kill the process before the line is
	// written.
	s := &l.suspects
	s.mu.Lock()
	defer s.mu.Unlock()

	sub := subscription{subscriberID: info.SubscriberID, topic: info.Topic}
	state := s.retries[info.Key]

	switch {
	case l.logsEveryEvent:
		l.logger.Info(SuspectPrefix+"processing an event", info.BatchFields(eventIDs))

	case state == suspectRetry:
		s.retries[info.Key] = quietRetry
		l.logger.Info(SuspectPrefix+"processing a parked event whose last retry never ended", info.BatchFields(eventIDs))

	case state == notRetry && !s.started[sub]:
		s.started[sub] = true
		l.logger.Info(SuspectPrefix+"processing its first event", info.BatchFields(eventIDs))
	}
}

// forgetRetry forgets a parked event's retry after its last attempt.
func (s *suspects) forgetRetry(result event.Result) {
	if result.Outcome == event.Retried {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	delete(s.retries, result.Key)
}
