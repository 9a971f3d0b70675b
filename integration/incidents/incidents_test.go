// Package incidents takes one service through its bad days, and repairs it as the manual says.
package incidents

import (
	"net/http"
	"os"
	"regexp"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

func TestMain(m *testing.M) {
	if name := os.Getenv(nameVariable); name != "" {
		if os.Getenv(atOnceVariable) != "" {
			serveChain(name)
		} else {
			serve(name)
		}
		return
	}
	m.Run()
}

// These say why a place can't know about an incident.
const (
	isInMemory     = "the message is held in a consumer's memory"
	isInTheService = "only the service sees it, and it leaves no trace in the database"
	isInTheOptions = "the retention period is an option of the service"
	hasNoError     = "nothing fails, so the service has nothing to report"
	isNotRunning   = "the service isn't running"
)

// incidents says what each place shows: the alerts, the first line of status, status --json, the web UI's headline and the log.
var incidents = map[string]incident{
	// Failed and parked events.
	"FloodOfFinalFailures": {
		begin: rejectOrdersFromAbroad, minutes: 3, metrics: sums{"final_failures_total": 31},
		alerts: "FinalFailures", problems: counts{"final-failures": 31}, log: "422 Unprocessable Entity",
		repair: reprocessOrdersFromAbroad,
	},
	"MigrationIsForgotten": {
		begin: forgetMigration, minutes: 5, metrics: sums{"parked_events": 2 * 12},
		alerts: "ParkedMany", problems: counts{"parked-many": 2 * 6}, log: `"label_v2\" does not exist`,
		repair: rollBackBrokenRelease,
	},
	"MalformedEventsAreTolerated": malformed(13, tolerateMalformed),
	"MalformedEventsAreCorrected": malformed(13, correctMalformed),
	"MalformedEventsAreDiscarded": malformed(50, discardMalformed),
	"OnePaymentKeepsFailing": {
		begin: refuse(http.StatusConflict, 1), minutes: 32, metrics: sums{`waits_for="retry"`: 1},
		alerts: "ParkedLong", problems: counts{"parked-long": 1}, log: "409 Conflict",
		repair: acceptPayments,
	},
	"HandlerWritesWithoutItsContext": {
		begin: deploy(reckless, 1), minutes: 32, metrics: sums{`waits_for="retry"`: 1},
		alerts: "ParkedLong", problems: counts{"parked-long": 1}, log: "write needs the message's context",
	},
	"ParkedEventLosesItsHandler": {
		begin: abandonParkedEvent, minutes: 16, metrics: sums{"parked_events": 1, "parking_served": 2},
		alerts: "ParkedUnserved", problems: counts{"parked-unserved": 1}, log: "the subscriber ID is new",
	},
	"ParkingIsFull": {
		release: cramped, begin: refuse(http.StatusConflict, 2), minutes: 7, metrics: sums{"parking_full": 1, "oldest_waiting": present},
		alerts: "ParkingFull Waiting", problems: counts{"parking-full": 1}, log: "messages wait for room to park",
		repair: acceptPayments,
	},
	"EventIsDeadLettered": {
		release: unparked, begin: sendMalformed, minutes: 3, metrics: sums{`outcome="failed"`: 1, "failures_healed": 1},
		alerts: "DeadLetter", problems: counts{"failed": 1}, log: "cannot unmarshal number",
	},
	"ProducerReusesAnID": {
		begin: reuseID, minutes: 2, metrics: sums{`waits_for="person"`: 2},
		alerts: "Conflict ParkedStuck", problems: counts{"parked-stuck": 2}, log: "event ID reused with different content",
	},
	"PaymentGetsNoResponse": {
		begin: losePaymentResponse, minutes: 6, metrics: sums{"uncertain_calls": 1},
		alerts: "UncertainCall", problems: counts{"uncertain-call": 1}, log: "502 Bad Gateway",
		repair: settlePayment,
	},

	// Outgoing messages.
	"BrokerIsDown": {
		begin: takeBrokerDown(1000), minutes: 6, metrics: sums{"outbox_messages": 1000},
		alerts: "OutboxStuck", problems: counts{"outbox": 1}, log: "outbox cannot publish",
		repair: bringBrokerUp,
	},
	"MessageIsTooLarge": {
		begin: sendLargeLabel, minutes: 6, metrics: sums{"outbox_messages": 21},
		alerts: "OutboxStuck", problems: counts{"outbox": 1}, log: "MaxMessageBytes",
		repair: correctLargeLabel,
	},
	"MessageIsSetAside": {
		begin: setLargeLabelAside, minutes: 6, metrics: sums{"set_aside_messages": 1},
		alerts: "MessagesSetAside", problems: counts{"set-aside": 1}, log: "MaxMessageBytes",
		repair: resendLargeLabel,
	},
	"SetAsideMessagesCannotBeRead": {
		begin: revoke("select on idempotency_outbox_aside", good), minutes: 6, metrics: sums{"set_aside_readable": 0},
		alerts: "SetAsideUnreadable", headline: incomplete, logCannotKnow: hasNoError,
	},
	"TopicIsMissing": {
		begin: deploy(misdirected, 3), isSlow: true, minutes: 6, metrics: sums{"outbox_messages": 3},
		alerts: "OutboxStuck", problems: counts{"outbox": 1}, log: "topic or partition that does not exist",
	},
	"OutboxIsNotForwarded": {
		begin: deploy(unforwarded, 3), minutes: 6, metrics: sums{"outbox_messages": 3},
		alerts: "OutboxStuck", problems: counts{"outbox": 1}, logCannotKnow: hasNoError,
		repair: rollBack,
	},
	"OutboxCannotBeRead": {
		begin: revoke("select on idempotency_outbox", good), minutes: 6, metrics: sums{"outbox_readable": 0},
		alerts: "OutboxUnreadable", headline: incomplete, log: "permission denied for table idempotency_outbox",
	},
	"DelayedMessagesLoseTheirOption": {
		release: delaying, begin: abandonDelayedMessage, minutes: 2, metrics: sums{"delayed_overdue": present},
		alerts: "DelayedMessagesOverdue", problems: counts{"outbox": 1}, logCannotKnow: hasNoError,
	},
	"DelayedMessagesCannotBeRead": {
		release: delaying, begin: revoke("select on idempotency_outbox_delayed", delaying), minutes: 6, metrics: sums{"delayed_readable": 0},
		alerts: "DelayedMessagesUnreadable", headline: incomplete, log: "permission denied for table idempotency_outbox_delayed",
	},
	"ReturnedMessageIsNotPublished": {
		begin: holdReturnedMessage, minutes: 32, metrics: sums{"oldest_unpublished": present},
		alerts: "Unpublished", problems: counts{"unpublished": 1}, log: "messages wait for a publisher",
	},

	// Consumers that stand still.
	"DatabaseRefusesConnections": {
		begin: refuseConnections, minutes: 3, metrics: sums{"store_up": 0},
		alerts: "DatabaseDown", headline: unreachable, log: "not currently accepting connections",
		repair: acceptConnections,
	},
	"ConsumerCannotReachItsBroker": {
		begin: stall(func(s *shop) { s.get("/consumers/down") }), minutes: 3 * 60,
		alerts: "Quiet", problems: counts{"quiet": 2}, headline: wentQuiet, log: "connection refused",
		repair: unstall(func(s *shop) { s.get("/consumers/up") }),
	},
	"LockHoldsEveryMessage": {
		begin: stall(lockTables), isSlow: true, minutes: 3 * 60, metrics: sums{"oldest_waiting": present},
		alerts: "Quiet Waiting", problems: counts{"quiet": 2}, headline: wentQuiet, log: "messages wait for their handler",
		repair: unstall(func(s *shop) { s.release() }),
	},
	"GrantIsRevoked": {
		begin: revokeClaims, minutes: 3 * 60, metrics: sums{"oldest_waiting": present},
		alerts: "Quiet Waiting", problems: counts{"quiet": 2}, headline: wentQuiet, log: "permission denied for table idempotency_claim",
		repair: unstall(func(s *shop) { s.exec("grant insert on idempotency_claim to pg_monitor") }),
	},
	"DeploymentReadsTheWrongTopic": {
		begin: stall(func(s *shop) { s.restart(syscall.SIGTERM, misrouted) }), minutes: 3 * 60,
		alerts: "Quiet", problems: counts{"quiet": 2}, headline: wentQuiet, logCannotKnow: hasNoError,
		repair: unstall(func(s *shop) { s.restart(syscall.SIGTERM, good) }),
	},
	"ProcessIsFrozen": {
		begin: stall(freeze), minutes: 3 * 60,
		alerts: "Quiet", problems: counts{"quiet": 2}, headline: wentQuiet, logCannotKnow: isNotRunning,
		repair: unstall(func(s *shop) { s.release() }),
	},
	"PauseIsForgotten": {
		release: pausable, begin: func(s *shop) { s.run("pause", labels) }, minutes: 62, metrics: sums{"paused_timestamp": present},
		alerts: "PausedLong", problems: counts{"pause": 1}, log: "the handler is paused",
	},
	"ReplayIsInterrupted": {
		release: pausable, begin: interruptReplay, minutes: 32, metrics: sums{"unfinished_replay_timestamp": present},
		alerts: "ReplayUnfinished", problems: counts{"replay": 1}, log: "the handler is paused",
	},

	// Incidents that the database doesn't show.
	"EventHangs": {
		release: hanging, begin: sendCulprit, isSlow: true, minutes: 6, metrics: sums{"oldest_waiting": present},
		alerts: "Waiting", statusCannotKnow: isInMemory, log: "messages wait for their handler",
		repair: skipHangingEvent,
	},
	"EventKillsTheProcess": {
		begin:            crash,
		alertsCannotKnow: isNotRunning, statusCannotKnow: isInMemory, log: "the printer has no such format",
		repair: skipCrashingEvent,
	},
	"EventKeepsGoingBackToTheBroker": {
		release: impatient, begin: keepReturning, isSlow: true,
		alerts: "Returned", statusCannotKnow: isInMemory, log: "the call was not executed",
	},
	"HandlerReadsOutsideItsTransaction": {
		begin: deploy(careless, 1), minutes: 2, metrics: sums{"wiring_mistake": 1},
		alerts: "WiringMistake", statusCannotKnow: isInTheService, log: "statement ran without the message's context",
	},
	"ClaimsAreNotPurged": {
		release: unparked, begin: keepExpiredClaims,
		alerts: "NotPurged", statusCannotKnow: isInTheOptions, log: "rows are under a legal hold",
	},
	"OldEventsAreReplayed": {
		begin: replayOldEvents, minutes: 2, metrics: sums{`outcome="duplicate"`: 2},
		alerts: "RetentionTooShort", statusCannotKnow: isInTheOptions, logCannotKnow: hasNoError,
	},

	// Ordinary days.
	"FewOrdersAreDeclined": {
		begin: declineSomeOrders, minutes: 20, metrics: sums{`outcome="failed"`: 6},
		isHealthy: true, headline: headline{status: nothingOpen.status, page: "No problems to show"},
	},
	"OneEventIsRetried": {
		begin: refuse(http.StatusConflict, 1), minutes: 10, metrics: sums{`waits_for="retry"`: 1},
		isHealthy: true, headline: willBeRetried(1),
		repair: acceptPayments,
	},
	"ProviderIsBrieflyDown": {
		begin: refuse(http.StatusTooManyRequests, 20), minutes: 4, metrics: sums{"parked_events": 20},
		isHealthy: true, headline: willBeRetried(20),
		repair: acceptPayments,
	},
	"RetryMiddlewareSavesEveryEvent": {
		release: unparked, begin: failFirstAttempts, minutes: 20, metrics: sums{`outcome="failed"`: 20, "failures_healed": 2},
		isHealthy: true,
	},
	"RollingDeployment": {
		begin: rollOut, minutes: 8 * 60, metrics: idle,
		isHealthy: true,
	},
}

// malformed sends events that can't succeed, for that many orders.
func malformed(orders int, repair func(*shop)) incident {
	return incident{
		begin: sendManyMalformed(orders), minutes: 5, metrics: sums{`waits_for="person"`: float64(orders), `waits_for="key"`: float64(80 - orders)},
		alerts: "ParkedMany ParkedStuck", problems: counts{"parked-stuck": orders}, log: "cannot unmarshal number",
		repair: repair,
	}
}

// repairs are the drills that have no one moment to look at.
var repairs = map[string]func(*shop){
	"BackupIsRestored": backupIsRestored,
	"HandlerIsRenamed": handlerIsRenamed,
	"SchemaIsAdded":    schemaIsAdded,
	"TablesAreDropped": tablesAreDropped,
}

func TestIncidents(t *testing.T) {
	t.Parallel()
	command := buildTools(t)

	// The drills mostly wait, so they run together, whatever -parallel says. The database's connections are the limit.
	var running errgroup.Group
	running.SetLimit(18)
	start := func(name string, r release, drill func(*shop)) {
		running.Go(func() error {
			t.Run(name, func(t *testing.T) { drill(newShop(t, command, r)) })
			return nil
		})
	}

	// The slow incidents begin first, and the others fill their wait.
	for name, in := range incidents {
		if in.isSlow {
			start(name, in.release, in.run)
		}
	}
	for name, repair := range repairs {
		start(name, good, repair)
	}
	for name, in := range incidents {
		if !in.isSlow {
			start(name, in.release, in.run)
		}
	}
	require.NoError(t, running.Wait())
}

func TestEveryAlertHasAnIncident(t *testing.T) {
	t.Parallel()
	covered := make(map[string]bool)
	for _, in := range incidents {
		for _, name := range in.alertNames() {
			covered[name] = true
		}
	}

	// All others have to call somebody.
	canWait := regexp.MustCompile("(Quiet|Long|Conflict|UncertainCall|NotPurged|RetentionTooShort|WiringMistake|SetAside|SetAsideUnreadable)$")
	for name, severity := range shippedAlerts() {
		require.True(t, covered[name], "add an incident that raises %s", name)
		require.Equal(t, canWait.MatchString(name), severity != "critical", name)
	}
}
