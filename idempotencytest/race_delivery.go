package idempotencytest

import (
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/scratch"
)

const (
	// minRaceTimeout is the least time that the second event gets to finish or block while the
	// first is paused.
	minRaceTimeout = 2 * time.Second

	// maxRaceTimeout leaves the paused event enough time to finish before its delivery times out.
	maxRaceTimeout = replyTimeout / 2

	// minSlowStatement is the least time that a statement must take before it looks like a lock
	// wait.
	minSlowStatement = 300 * time.Millisecond
)

// serialResult is the outcome of processing a pair of events one after the other.
type serialResult struct {
	// run holds the statements of the first event and the errors of both.
	run *run

	hasAckedBoth bool

	// tables is nil unless both events were acked.
	tables scratch.Snapshot

	// isSecondHandled is true if at least one handler ran for the second event.
	isSecondHandled bool

	// duplicateID is the first event's ID if one of its handlers didn't run for the second event,
	// which suggests that the handler saw the same ID twice.
	duplicateID string

	// duration is how long the two deliveries took together.
	duration time.Duration
}

// playSerially delivers the second event after the first has been acked.
func (r raceTest) playSerially(ids scratch.IDMode) serialResult {
	s := r.prepareForPair(r.pair, scenario{ids: ids})
	defer s.stop()

	startedAt := time.Now()

	// The list of handled keys only grows, so each event's keys are those added by its delivery.
	earlierKeys := s.run.handledKeys()

	firstReply := s.deliver(r.pair.first)
	if firstReply != acked {
		return serialResult{run: s.run}
	}
	s.run.statements = s.recorder.Recorded()
	firstKeys := s.run.handledKeys()[len(earlierKeys):]

	secondReply := s.deliver(r.pair.second)
	duration := time.Since(startedAt)
	secondKeys := s.run.handledKeys()[len(earlierKeys)+len(firstKeys):]

	result := serialResult{
		run:             s.run,
		hasAckedBoth:    secondReply == acked,
		isSecondHandled: len(secondKeys) > 0,
		duplicateID:     findDuplicateID(firstKeys, secondKeys),
		duration:        duration,
	}
	if result.hasAckedBoth {
		result.tables = r.finishRun(s)
	}
	return result
}

// findDuplicateID returns the event ID seen by the last handler that ran for the first event but
// not for the second, or "" if they all ran for both.
func findDuplicateID(firstKeys, secondKeys []idempotency.Key) string {
	for _, first := range slices.Backward(firstKeys) {
		ranAgain := slices.ContainsFunc(secondKeys, func(second idempotency.Key) bool {
			return second.SubscriberID == first.SubscriberID
		})
		if !ranAgain {
			return first.EventID
		}
	}
	return ""
}

// raceStatus says how far an attempt to overlap two events got.
type raceStatus int

const (
	// raceNotTried means that the events didn't overlap, or weren't both processed.
	raceNotTried raceStatus = iota

	// racePartial means that the wait for the second event timed out. A partial overlap may still
	// expose a bug.
	racePartial

	// raceComplete means that the second event got as far as the database allowed during the pause.
	raceComplete
)

// concurrentResult is the outcome of processing a pair of events at the same time.
type concurrentResult struct {
	status raceStatus

	// tables is nil for raceNotTried.
	tables scratch.Snapshot

	// reason explains any status other than raceComplete.
	reason string
}

// playConcurrently pauses the first event at the given statement, and delivers the second in the
// meantime.
func (r raceTest) playConcurrently(at proxy.Position, serialDuration time.Duration) concurrentResult {
	pause := proxy.Fault{Kind: proxy.FaultPause, At: at, Paused: make(chan struct{}), Resume: make(chan struct{})}
	s := r.prepareForPair(r.pair, scenario{fault: pause})
	defer s.stop()

	replies := make(chan reply, 2)
	go func() { replies <- s.deliverUntilAcked(r.pair.first) }()
	select {
	case <-pause.Paused:
	case <-replies:
		close(pause.Resume)
		return concurrentResult{status: raceNotTried, reason: reasonFewerStatements}
	}

	handledBefore := len(s.run.handledKeys())
	go func() { replies <- s.deliverUntilAcked(r.pair.second) }()
	isDoneOrBlocked := r.waitUntilDoneOrBlocked(s, replies, serialDuration)
	hasSecondStarted := len(s.run.handledKeys()) > handledBefore

	close(pause.Resume)
	earlierReply := <-replies
	laterReply := <-replies

	if !hasSecondStarted {
		return concurrentResult{status: raceNotTried, reason: reasonSecondNotStarted}
	}
	if earlierReply != acked || laterReply != acked {
		return concurrentResult{status: raceNotTried, reason: reasonOneNotProcessed}
	}

	tables := r.finishRun(s)
	if !isDoneOrBlocked {
		return concurrentResult{status: racePartial, tables: tables, reason: reasonSecondStalled}
	}
	return concurrentResult{status: raceComplete, tables: tables}
}

// waitUntilDoneOrBlocked waits for the second event to finish or to block on a database lock, and
// reports whether it did. The limits grow with serialDuration to allow for slow handlers and busy
// machines.
func (r raceTest) waitUntilDoneOrBlocked(s *Service, replies <-chan reply, serialDuration time.Duration) bool {
	timeout := min(minRaceTimeout+4*serialDuration, maxRaceTimeout)
	slowThreshold := minSlowStatement + 2*serialDuration

	return waitUntil(timeout, func() bool {
		// Leave the reply in the channel for the caller to receive.
		if len(replies) > 0 {
			return true
		}
		return r.db.IsWaitingForLock(s.recorder.HasSlowStatement(slowThreshold))
	})
}

// finishRun waits for the service to finish, and returns the tables to compare. It also stores
// them in the service's run, where a finding can look up the errors of parked events.
func (r raceTest) finishRun(s *Service) scratch.Snapshot {
	s.recorder.WaitUntilQuiet(r.quietPeriod)
	tables := r.readTables()

	if r.pair.isCopy {
		s.run.tables = tables
		return tables
	}

	// Two different events can each leave a step to the other, such as shipping an order. The rows
	// won't show that if the step only publishes a message, has an effect or fills an ignored
	// column like shipped_at, so compare those too.
	tables[nullsPseudoTable] = scratch.SingleColumnTable("column", r.ignoredByUser.NullColumns(tables))
	s.run.finishWithOutput(tables)
	return tables
}
