package batch

import (
	"time"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// These fixes complete the advisor's log lines.
const (
	fixOrderingKeys = "use AddOrderedBatchHandler or spread the events over more ordering keys; " +
		"see docs/guides/batches.md#batch-size-and-ordering"

	fixOrderedHandler = "configure the subscriber to deliver more messages at once, " +
		"filter events in the handler rather than in middleware, " +
		"and remove any middleware or decorators that replace messages"
)

// sizeAdvisor detects that a handler gains little from batching, and suggests a fix. It's guarded
// by the queue's mutex.
type sizeAdvisor struct {
	hasAdvised bool
	single     singleEventStreak
	small      smallBatchStreak
}

// observe records a batch that has ended. It has advice to log at most once.
func (a *sizeAdvisor) observe(b *batch, members []*Member) (advice string, hasAdvice bool) {
	if a.hasAdvised {
		return "", false
	}

	a.single.add(b, len(members))
	if a.single.showsBusyHandler() {
		a.hasAdvised = true
		return singleEventAdvice(members[0]), true
	}

	a.small.add(members)
	if a.small.showsBacklog() {
		a.hasAdvised = true
		return smallBatchAdvice(members[0]), true
	}

	return "", false
}

func singleEventAdvice(m *Member) string {
	hasParallelSubscriber := m.slot != nil

	switch {
	case !hasParallelSubscriber:
		return oneByOnePrefix + "the subscriber isn't delivering enough messages at once to form batches, " +
			"so switch to kafkamessage.Parallel or amqpmessage.ParallelByKey"
	case m.isOrdered():
		return oneByOnePrefix + fixOrderedHandler
	default:
		return oneByOnePrefix + "configure the subscriber to deliver more messages at once, and either " +
			fixOrderingKeys
	}
}

func smallBatchAdvice(m *Member) string {
	if m.isOrdered() {
		return "idempotency: batches stay small even though many events are waiting; " + fixOrderedHandler
	}
	return "idempotency: batches stay small because events are waiting for earlier ones with the same ordering key; " +
		fixOrderingKeys
}

// singleEventStreak tracks consecutive batches that had only one event. Such batches are normal
// when traffic is low, so they only point to a problem if the handler is busy.
type singleEventStreak struct {
	batches int
	since   time.Time

	// busy is the total time that the batches took.
	busy time.Duration

	// hasWaited reports whether any of the batches had to wait for the one before it.
	hasWaited bool
}

// add records a batch that has ended. A larger batch resets the streak, and a single event that
// follows a complete streak begins the next one.
func (s *singleEventStreak) add(b *batch, events int) {
	if events > 1 {
		*s = singleEventStreak{}
		return
	}

	if s.batches == 0 || s.batches == limits.SmallBatchStreak {
		*s = singleEventStreak{since: b.beganAt}
	}
	s.batches++
	s.busy += time.Since(b.beganAt)
	s.hasWaited = s.hasWaited || b.hasWaited
}

// showsBusyHandler reports whether the streak is complete, and the handler ran for enough of it to
// rule out low traffic.
func (s *singleEventStreak) showsBusyHandler() bool {
	if s.batches < limits.SmallBatchStreak {
		return false
	}

	quarterOfStreak := time.Since(s.since) / 4

	// With two messages in flight, a handler that has a backlog is hardly ever idle.
	if s.hasWaited {
		return s.busy >= 3*quarterOfStreak
	}

	// With only one, the handler also waits for the broker between messages, which can take a few
	// times as long as handling them.
	return s.busy >= quarterOfStreak
}

// smallBatchStreak tracks consecutive small batches, and the backlog behind their events.
type smallBatchStreak struct {
	batches int
	events  int

	// queued is the total length of the events' key queues.
	queued int
}

// add records a batch that has ended. A large batch, or any batch that follows a complete streak,
// resets the streak without being counted.
func (s *smallBatchStreak) add(members []*Member) {
	if len(members) > limits.SmallBatch || s.batches == limits.SmallBatchStreak {
		*s = smallBatchStreak{}
		return
	}

	s.batches++
	s.events += len(members)
	for _, m := range members {
		// An invited event didn't wait for an ack, so the length of its key queue proves nothing.
		keyQueue := m.Arrival.KeyQueue()
		if keyQueue != nil && !m.position.wasInvited() {
			s.queued += keyQueue.Length()
		}
	}
}

// showsBacklog reports whether the streak is complete, and the subscriber had enough events for
// much larger batches.
func (s *smallBatchStreak) showsBacklog() bool {
	const minQueuedPerEvent = 4

	return s.batches == limits.SmallBatchStreak && s.queued >= minQueuedPerEvent*s.events
}
