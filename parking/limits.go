package parking

import "time"

// This file has the times and limits of subscribers, each with its reason.

const (
	// pollInterval bounds how late a retry is.
	pollInterval = time.Second
	// minWorkers keeps one event whose call or publisher hangs from stopping all other retries.
	minWorkers = 2
	// minUnclearRetries lets an event outlast about eight minutes of an outage that looks like its own fault, whatever [WithRetries] says.
	minUnclearRetries = 8
	// rollout is how long instances of an old release may go on failing events after a start.
	rollout = 5 * time.Minute
	// maxLeased bounds the events that one transaction takes, because parking waits for it.
	maxLeased = 16
	// maxInARow is how many events of one key a worker delivers before other keys get their turn.
	maxInARow = 100
	// keepFor is how long at least a connection stays free for a worker between two events. That worker usually needs only a few statements.
	keepFor = 500 * time.Millisecond
	// usageMemory is how long the retries of a handler count against it. An old backlog must not put it behind the others for hours.
	usageMemory = time.Minute
	// lease is how long the events of a dead instance wait. If it ends too early, the claim keeps an event from running twice.
	lease = 10 * time.Second
	// maxAbandoned ends a loop of crashes. A healthy event is seldom under way in so many crashes in a row.
	maxAbandoned = 5
	// statementTimeout keeps a lost connection from stopping all retries.
	statementTimeout = 30 * time.Second
	// earlyAckWait is how long an acked message may take to reach the middleware, behind middleware.InstantAck.
	earlyAckWait = 5 * time.Second
	// logInterval keeps lasting trouble in recent logs without filling them.
	logInterval = 10 * time.Minute
	// errorsAMinute bounds the errors that a subscription logs for the events in one state. Further ones have the level Info.
	errorsAMinute = 10
	// manySameKeys is how many messages in a row have one ordering key before that looks like a mistake.
	manySameKeys = 20
)

// These limits apply to new events while their keys catch up.
const (
	// successesPerPass makes the table shrink at three quarters of the speed of its retries, whatever the traffic.
	successesPerPass = 4
	// quickSuccession is the longest time between two successes. With slower handlers, the cost of the table does not matter.
	quickSuccession = 100 * time.Millisecond
	// maxYield stays far below the ack deadlines of brokers.
	maxYield = time.Second
)

const (
	// probesPerSuccess lets the events of a service follow at full speed, unless two thirds of them still fail.
	probesPerSuccess = 3
	// maxProbes bounds the calls to a service that goes down again.
	maxProbes = 16
	// probeWait is how long a probe that hangs delays the next one.
	probeWait = time.Minute
	// breakAfter is how many calls in a row open a [Breaker]. A service that works seldom fails so often by chance.
	breakAfter = 5
)
