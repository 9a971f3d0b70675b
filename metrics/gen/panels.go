package main

import "strings"

// panel is a graph of the dashboard. With a condition it is an alert as well.
type panel struct {
	title, unit string
	query       string
	// about says what the graph shows.
	about string

	alert string
	// when is the alert's condition, which is appended to the query.
	when     string
	period   string
	severity string
	// summary names the service and the other known labels.
	summary  string
	happened string
	// affected says who is affected, and how badly.
	affected string
	// steps are what the person on call does now.
	steps []string
}

// serviceLabels distinguish services. Missing ones have no effect.
const serviceLabels = "cluster, namespace, job"

// recent sums up by how much a counter has grown lately. Function increase alone misses the first event of an instance, because its
// series begins with 1.
func recent(counter, period, labels string) string {
	return strings.NewReplacer("COUNTER", counter, "PERIOD", period, "LABELS", serviceLabels+", "+labels).Replace(`sum by (LABELS) (
  COUNTER unless last_over_time(COUNTER[PERIOD] offset PERIOD)
  or increase(COUNTER[PERIOD])
)`)
}

const givenUp = `idempotency_attempts_total{outcome=~"failed|refused"}`

// deadLetters is like [recent], without the instances whose failures have healed. An instance counts even after it has stopped.
const deadLetters = `sum by (` + serviceLabels + `, subscriber, topic) (
  (
    last_over_time(` + givenUp + `[15m]) unless last_over_time(` + givenUp + `[15m] offset 15m)
    or increase(` + givenUp + `[15m])
  ) unless ignoring (outcome) last_over_time(idempotency_failures_healed[15m]) == 1
)`

// overdue leaves out the subscribers of other services in the same database, which may keep their claims for longer. A service owns
// those that got an event since it started, and those that no other service sees. A retention that was just lowered does not count
// yet.
const overdue = `time() - min by (` + serviceLabels + `, subscriber) (
  idempotency_oldest_claim_timestamp_seconds and on (` + serviceLabels + `, subscriber) idempotency_attempts_total
  or idempotency_oldest_claim_timestamp_seconds and on (cluster, namespace, subscriber)
    count by (cluster, namespace, subscriber) (count by (` + serviceLabels + `, subscriber) (idempotency_oldest_claim_timestamp_seconds)) == 1
) - on (` + serviceLabels + `) group_left () max by (` + serviceLabels + `) (max_over_time(idempotency_retention_seconds[3h]))`

// isStuck leaves time for the first purge after a downtime, and for one that deletes millions of claims.
const isStuck = `min by (` + serviceLabels + `, subscriber) (idempotency_oldest_claim_timestamp_seconds)
  == min by (` + serviceLabels + `, subscriber) (idempotency_oldest_claim_timestamp_seconds offset 3h)`

// isSilent finds subscribers that keep their last claims on purpose, because their broker may be down.
const isSilent = `sum by (` + serviceLabels + `, subscriber) (increase(idempotency_attempts_total{outcome=~"processed|duplicate"}[3h] offset 2h)) == 0`

var panels = []panel{
	{
		title: "Processed events", unit: "ops",
		query: `sum by (` + serviceLabels + `, subscriber) (rate(idempotency_attempts_total{outcome="processed"}[5m]))`,
		about: "Events whose handler succeeded, per second.",
	}, {
		title: "Skipped duplicates", unit: "ops",
		query: `sum by (` + serviceLabels + `, subscriber, topic) (rate(idempotency_attempts_total{outcome="duplicate"}[5m]))`,
		about: "A few are normal. Many come from a replay, a rebalance or lost acks.",
	}, {
		title: "Size of batches", unit: "short",
		query: `sum by (` + serviceLabels + `, subscriber) (rate(idempotency_batch_size_sum[5m]))
  / sum by (` + serviceLabels + `, subscriber) (rate(idempotency_batch_size_count[5m]))`,
		about: "How many events share a transaction in a batch handler. If that is near 1 under load, batches fail or events have few keys.",
	}, {
		title: "Claim conflicts", unit: "ops",
		query: `sum by (` + serviceLabels + `, subscriber) (rate(idempotency_duplicate_age_seconds_bucket{le=~"60|60.0"}[5m]))`,
		about: "Duplicates that arrive within a minute of the first delivery. Often, two consumers get the same message after a rebalance.",
	}, {
		title: "Retries and failures", unit: "ops",
		query: `sum by (` + serviceLabels + `, subscriber, outcome) (rate(idempotency_attempts_total{outcome=~"retried|returned|parked|failed|refused"}[5m]))`,
		about: "After `retried`, the middleware tries again, or the event has waited for a minute. The broker redelivers after `returned`. The dead-letter queue gets `failed` and `refused`.",
	}, {
		title: "New dead letters", unit: "short",
		query: deadLetters,
		about: "Events that the middleware gave up in the last 15 minutes, unless all were processed after all.",
		alert: "IdempotencyDeadLetter", when: "> 0", period: "2m", severity: "critical",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} gave up an event from topic {{ $labels.topic }}",
		happened: "The handler failed on all its attempts, or the message has no valid event ID. No redelivery has succeeded within 2 minutes.",
		affected: "One event, which has had no effect. It is in the dead-letter queue. Without a `PoisonQueue`, the broker redelivers it until it succeeds.",
		steps: []string{
			"Open the operator page, which lists the events that failed and their errors. The log of the service has them after `event failed`.",
			"Fix the cause.",
			"[Move the message from the dead-letter queue back to its topic](#replay-a-failed-event). The alert ends after 15 minutes, even if you do not.",
		},
	}, {
		title: "Events held for another service", unit: "short",
		query: `sum by (` + serviceLabels + `, subscriber) (idempotency_unavailable_events)`,
		about: "Events that are not parked, and whose handler has returned `Unavailable`. They go on when the other service is back.",
	}, {
		title: "Parked events", unit: "short",
		query: `max by (` + serviceLabels + `, name, waits_for) (idempotency_parked_events)`,
		about: "Each waits for its next `retry`, another `service`, a `person`, or an earlier event with its `key`. The broker shows no lag for them.",
	}, {
		title: "Size of parked events", unit: "bytes",
		query: `max by (` + serviceLabels + `, name) (idempotency_parked_bytes)`,
		about: "The size of the messages that the database keeps for a retry.",
	}, {
		title: "Oldest parked event", unit: "s",
		query: `time() - min by (` + serviceLabels + `, name) (idempotency_oldest_parked_timestamp_seconds)`,
		about: "How long the oldest event has been parked.",
		alert: "IdempotencyParkedLong", when: "> 1800", period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: an event of {{ $labels.name }} has been parked for {{ $value | humanizeDuration }}",
		happened: "For 30 minutes, no retry of an event has succeeded, or another service has been down.",
		affected: "This event and later ones with its key. They are late, but not lost.",
		steps: []string{
			"Open the operator page, which groups [parked events](#parked-events) by their error.",
			"Fix the cause. The events go on at their next retry, or when you retry them on the page.",
		},
	}, {
		title: "Parked events that wait for a person", unit: "short",
		query: `max by (` + serviceLabels + `, name) (idempotency_parked_events{waits_for="person"})`,
		about: "Events that get no further retry by themselves.",
		alert: "IdempotencyParkedStuck", when: "> 0", period: "0m", severity: "critical",
		summary:  "{{ $labels.job }}: parked events of {{ $labels.name }} that wait for a person: {{ $value }}",
		happened: "An event has used up its retries, its error is permanent, or its message was refused.",
		affected: "These events, and usually later ones with their keys. They wait until you act.",
		steps: []string{
			"Open the operator page, which shows error and payload of [parked events](#parked-events).",
			"Fix the cause and retry the events. Discard one only if nobody needs it.",
		},
	}, {
		title: "Parked events without a subscriber", unit: "short",
		query: `max by (` + serviceLabels + `, name) (sum without (waits_for) (idempotency_parked_events) * (1 - idempotency_parking_served))`,
		about: "Events that no running instance retries. Some are normal during a deployment.",
		alert: "IdempotencyParkedUnserved", when: "> 0", period: "15m", severity: "critical",
		summary:  "{{ $labels.job }}: parked events of {{ $labels.name }} that no subscriber retries: {{ $value }}",
		happened: "For 15 minutes, no subscriber with this name has run. It was stopped or renamed, or runs without parking.",
		affected: "All parked events of this name. If the handler still runs, later events overtake them.",
		steps: []string{
			"Start the service with this name in `parking.Subscriber`.",
			"If nobody needs the events, discard them on the operator page.",
		},
	}, {
		title: "Parking is full", unit: "short",
		query: `max by (` + serviceLabels + `, name) (idempotency_parking_full)`,
		about: "1 if a limit keeps messages from being parked.",
		alert: "IdempotencyParkingFull", when: "> 0", period: "5m", severity: "critical",
		summary:  "{{ $labels.job }}: {{ $labels.name }} holds messages, because it cannot park any more",
		happened: "For 5 minutes, the parked events have been at a limit, in all or for one key. Or a message has been too large to park.",
		affected: "The held messages and those behind them at the broker, even with other keys. None is lost.",
		steps: []string{
			"Open the operator page. Fix the cause of the largest group of [parked events](#parked-events), and retry it.",
			"If that takes long or a message is too large, raise the limit that the log names.",
		},
	}, {
		title: "Same ID, different content", unit: "short",
		query: recent(`idempotency_attempts_total{outcome="conflict"}`, "15m", "subscriber, topic"),
		about: "Events that reuse the ID of another event, in the last 15 minutes.",
		alert: "IdempotencyConflict", when: "> 0", period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} refused an event from topic {{ $labels.topic }}, because another event has its ID",
		happened: "A producer gave one ID to two events, or sent one event again in another form.",
		affected: "The second event, which has had no effect and is parked or in the dead-letter queue. The first one is processed.",
		steps: []string{
			"Open the operator page, which shows when the first event was processed. If the second one is parked, it shows its message.",
			"If the events are different, fix the producer, and publish the second one with an ID of its own.",
			"If they are the same, nothing is missing. Name the fields that change in `WithIgnoredFields`.",
		},
	}, {
		title: "Oldest event in progress", unit: "s",
		query: `time() - min by (` + serviceLabels + `, subscriber) (idempotency_oldest_waiting_timestamp_seconds)`,
		about: "How long an instance has had an event that it retries, or whose handler has run for a minute.",
		alert: "IdempotencyWaiting", when: "> 300", period: "0m", severity: "critical",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} has been working on one event for {{ $value | humanizeDuration }}",
		happened: "The handler hangs or waits for a lock, or the database, another service or a wrong setting holds up the event.",
		affected: "This event, and often those behind it. They are late, but not lost.",
		steps: []string{
			"Search the log of the service for `messages wait for`. The line names the cause. [Troubleshooting](troubleshooting.md#log-lines) has a fix for each.",
			"If messages wait for their handler, end the [session that blocks it](troubleshooting.md#a-handler-waits-for-a-lock).",
			"If the handler is meant to take so long, raise the limit of this alert.",
		},
	}, {
		title: "Events that go back to the broker", unit: "short",
		query: recent(`idempotency_attempts_total{outcome="returned"}`, "5m", "subscriber, topic"),
		about: "Some are normal while an instance stops.",
		alert: "IdempotencyReturned", when: "> 0", period: "15m", severity: "critical",
		summary:  "{{ $labels.job }}: events from topic {{ $labels.topic }} go back to the broker before {{ $labels.subscriber }} has processed them",
		happened: "For 15 minutes, the broker has been taking events back, or the handler nacks them.",
		affected: "The events of this subscriber and topic. They are not lost, but make no progress.",
		steps: []string{
			"Search the log of the service for `messages wait for` and `goes back to the broker`. The lines name the cause.",
			"If the log has `handler takes longer than the broker waits for the ack`, raise the setting that the line names.",
		},
	}, {
		title: "Deadlocks", unit: "ops",
		query: `sum by (` + serviceLabels + `, subscriber) (rate(idempotency_deadlocks_total[5m]))`,
		about: "Attempts that the database ended and the middleware repeats. If there are many, let handlers change rows in the same order.",
	}, {
		title: "Oldest unpublished message", unit: "s",
		query: `time() - min by (` + serviceLabels + `, subscriber) (idempotency_oldest_unpublished_timestamp_seconds)`,
		about: "How long messages that a handler returned have been stored. A few seconds are normal.",
		alert: "IdempotencyUnpublished", when: "> 1800", period: "0m", severity: "critical",
		summary:  "{{ $labels.job }}: messages that {{ $labels.subscriber }} returned have been unpublished for {{ $value | humanizeDuration }}",
		happened: "The handler succeeded, but the broker has not got the messages that it returned.",
		affected: "The services that read these messages. None is lost, because the database stores them.",
		steps: []string{
			"Open the operator page, which lists the messages. Search the log of the service for `messages wait for a publisher` and `left behind`.",
			"If the broker was down, repair it. The handler tries again each minute, once it has received an event.",
			"If the broker refuses them, raise its limit and restart the service.",
			"If the handler was removed, start it again.",
			"Discard messages on the page only if nobody needs them.",
		},
	}, {
		title: "Uncertain calls", unit: "short",
		query: `max by (` + serviceLabels + `) (idempotency_uncertain_calls)`,
		about: "Calls to other services that may have been executed or not.",
		alert: "IdempotencyUncertainCall", when: "> 0", period: "5m", severity: "warning",
		summary:  "{{ $labels.job }}: calls to other services that may have been executed: {{ $value }}",
		happened: "Another service did not answer, and a second call might charge a customer twice. So the middleware does not repeat it.",
		affected: "The customers of these calls. The events that need the answers are parked or in the dead-letter queue.",
		steps: []string{
			"Open the operator page, which lists the calls.",
			"Look up each call at the other service, and [enter on the page what you find](#enter-the-answer-of-a-call).",
			"Retry the parked event, or [move it from the dead-letter queue back to its topic](#replay-a-failed-event).",
		},
	}, {
		title: "Stored claims", unit: "short",
		query: `max by (` + serviceLabels + `, subscriber) (idempotency_claims)`,
		about: "The number grows until the retention has passed. Then it follows the traffic.",
	}, {
		title: "Overdue claims", unit: "s",
		query: `clamp_min(` + overdue + `, 0)`,
		about: "How much older the oldest claim is than the retention.",
		alert: "IdempotencyNotPurged", when: "> 3 * 3600\nand " + isStuck + "\nunless " + isSilent, period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: old claims of {{ $labels.subscriber }} should have been deleted {{ $value | humanizeDuration }} ago",
		happened: "Each instance deletes old claims once an hour, but for 3 hours, it has deleted none of this subscriber.",
		affected: "No event. Only the table grows.",
		steps: []string{
			"Search the log of the service for `purge failed`. The line says why the database refuses to delete them.",
			"If `WithRetention` is not set, or longer than the retention that `metrics.New` got, make both equal.",
			"If the subscriber no longer runs, delete its claims with `store.Purge`.",
			"If `IdempotencyUnpublished` fires for this subscriber, resolve that first. Claims of events with unpublished messages stay.",
		},
	}, {
		title: "Oldest duplicate, compared with the retention", unit: "percentunit",
		query: `histogram_quantile(1, ` + recent("idempotency_duplicate_age_seconds_bucket", "1h", "subscriber, le") + `)
/ on (` + serviceLabels + `) group_left () max by (` + serviceLabels + `) (idempotency_retention_seconds)`,
		about: "The age of the oldest duplicate of the last hour. The graph has steps, and 100 % means more than half of the retention.",
		alert: "IdempotencyRetentionTooShort", when: "> 0.5", period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} got a duplicate shortly before its claim would have been deleted",
		happened: "An event arrived again when more than half of the retention had passed.",
		affected: "No event yet, because the duplicate was skipped. After the retention, it would have been processed again.",
		steps: []string{
			"If somebody replays old events, stop the replay.",
			"Raise `WithRetention` and the retention that `metrics.New` gets.",
			"Continue the replay. Leave out events that are older than the old retention, because their claims are gone.",
		},
	}, {
		title: "Time per phase (95th percentile)", unit: "s",
		query: `histogram_quantile(0.95, sum by (` + serviceLabels + `, le, phase) (rate(idempotency_phase_seconds_bucket[5m])))`,
		about: "A slow claim waits for a connection or for another delivery of the event. A slow commit waits for the disk or a standby.",
	}, {
		title: "Database answers", unit: "short",
		query: `min by (` + serviceLabels + `) (idempotency_store_up)`,
		about: "1 if the metrics can read the database.",
		alert: "IdempotencyDatabaseDown", when: "< 1", period: "2m", severity: "critical",
		summary:  "{{ $labels.job }}: the database does not answer",
		happened: "For 2 minutes, at least one instance has got no answer from the database within 5 seconds, or an error.",
		affected: "All events of this service may wait. None is lost, and the consumers continue when the database is back.",
		steps: []string{
			"Run `idempotency status` with the `DATABASE_URL` of the service. It prints the error.",
			"Repair the database. There is nothing to repair in the service.",
			"If the consumers work, only the metrics are affected. Look at their pool and at the rights of their user.",
		},
	},
}
