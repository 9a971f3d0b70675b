package idempotencytest

import (
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/scratch"
)

// scenario describes how a run departs from the baseline. The zero value delivers the events
// without any failure.
type scenario struct {
	fault proxy.Fault
	ids   scratch.IDMode

	// shutdownAt selects the handler call that a shutdown interrupts. It counts from 1 and skips
	// retries. Zero means no shutdown.
	shutdownAt int
}

func (sc scenario) injectsFailure() bool {
	return sc.fault.Kind != proxy.FaultNone || sc.shutdownAt != 0
}

// play resets the database, starts the service and delivers the test's events under the given
// scenario. It stops at the first event that's never acked.
func (t *crashTest) play(sc scenario) *run {
	t.requireNoError(t.db.Restore(sc.ids))

	r := newRun()
	r.scenario = sc
	r.history = []scratch.Snapshot{t.initialTables}

	sup := &supervisor{test: t, run: r, service: t.startService(r)}
	defer func() { sup.service.stop() }() // A crash replaces the instance.

	// Only the first instance gets the fault, so that its replacement can finish the event.
	firstRecorder := sup.service.recorder
	for i := range t.events {
		firstRecorder.StartEvent(i, sc.fault)
		sup.deliver(i)
		sup.waitUntilFinished(i)

		r.tables = t.readTables()
		r.history = append(r.history, r.tables)
		if r.reply != acked {
			break
		}
	}

	r.statements = firstRecorder.Recorded()
	r.deliveryTopics = sup.service.deliveryTopics()
	r.countOutboxAsPublished()

	leaks, err := t.db.SessionLeaks()
	t.requireNoError(err)
	r.sessionLeaks = slices.Concat(leaks, sup.service.recorder.ChangedSettings())

	return r
}

// supervisor gets events through a service that may crash, by restarting the service and
// redelivering the event as would happen in production.
type supervisor struct {
	test *crashTest
	run  *run

	// service is the instance that's currently running.
	service *Service
}

// deliver delivers an event until it's acked or there's no point in trying again.
func (s *supervisor) deliver(eventIndex int) {
	r := s.run
	event := s.test.events[eventIndex]

	for range maxDeliveries {
		r.reply = s.service.deliver(event)

		switch r.reply {
		case acked:
			if !r.ackedEarly {
				r.ackedEarly = s.isEventUnfinished()
			}
			return

		case crashed:
			s.restart(eventIndex)

		case nacked:
			// Unless the test caused it, a nack is the service's own failure and has to be
			// reported.
			if !r.scenario.injectsFailure() {
				return
			}

		case keepsFailing, timedOut, noSubscriber:
			return
		}
	}
}

// isEventUnfinished reports whether it's too early for an ack, because the event's transaction is
// still open or nothing has been handled or parked yet.
func (s *supervisor) isEventUnfinished() bool {
	if s.service.recorder.HasOpenEventTx() {
		return true
	}
	if s.run.hasHandlerReturned() {
		return false
	}
	return len(s.test.readTables().ParkedErrors()) == 0
}

// waitUntilFinished waits for any work that follows an event's ack. If that work crashes the
// service, the event isn't redelivered, since a broker wouldn't redeliver it either.
func (s *supervisor) waitUntilFinished(eventIndex int) {
	s.service.recorder.WaitUntilQuiet(s.test.quietPeriod)
	if s.service.hasCrashed() {
		s.restart(eventIndex)
	}
}

// restart replaces an instance that crashed during the given event.
func (s *supervisor) restart(eventIndex int) {
	s.service.stop()

	afterCrash := s.test.readTables()
	beforeEvent := s.test.baseline.history[eventIndex]
	isRolledBack := afterCrash.ClaimCount() == beforeEvent.ClaimCount()
	if isRolledBack && s.run.rollback == nil {
		s.run.rollback = &rollback{beforeEvent: beforeEvent, afterCrash: afterCrash}
	}

	s.service = s.test.startService(s.run)
}

// waitUntil polls condition, and reports whether it became true within the timeout.
func waitUntil(timeout time.Duration, condition func() bool) bool {
	ticker := time.NewTicker(2 * time.Millisecond)
	defer ticker.Stop()
	deadline := time.After(timeout)

	for !condition() {
		select {
		case <-ticker.C:
		case <-deadline:
			return false
		}
	}
	return true
}
