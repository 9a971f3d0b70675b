package main

import "strings"

// panel is a graph of the dashboard. With a condition it is an alert as well.
type panel struct {
	title, unit string
	query       string
	// about says what the graph shows.
	about string

	alert string
	// when is the alert's condition, which is appended to the query. An alert that does not begin with the query has a rule instead.
	when, rule string
	period     string
	severity   string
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

// isNotCatchingUp finds an oldest claim whose age has not fallen in 3 hours. That leaves time for the first purge after a downtime, and
// for one that deletes millions of claims.
const isNotCatchingUp = `min by (` + serviceLabels + `, subscriber) (idempotency_oldest_claim_timestamp_seconds)
  - min by (` + serviceLabels + `, subscriber) (idempotency_oldest_claim_timestamp_seconds offset 3h) <= 3 * 3600`

// isSilent finds subscribers that keep their last claims on purpose, because their broker may be down.
const isSilent = `sum by (` + serviceLabels + `, subscriber) (increase(idempotency_attempts_total{outcome=~"processed|duplicate"}[3h] offset 2h)) == 0`

const correctStep = "If the payload is wrong, let the handler tolerate it, or run `idempotency correct SUBSCRIBER ID FILE`. " +
	"Do not publish the event again with a new event ID, because all other handlers would process it twice."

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
		title: "Finished events", unit: "short",
		query: finishedEvents,
		about: "Events that were processed or skipped as duplicates in the last 5 minutes. This graph needs the recording rules of alerts.yml.",
		alert: "IdempotencyQuiet", rule: isQuiet, period: "2m", severity: "warning",
		summary: "{{ $labels.job }}: {{ $labels.subscriber }} was busy, and has stopped finishing events",
		happened: "The handler has neither processed an event nor skipped a duplicate for 12 minutes. " +
			"Before that, it finished at least 10 events per 5 minutes for about an hour, on all instances together.",
		affected: "Unless the producer is only idle, events wait at the broker or are held or parked. The alert ends with the next finished event, or after a day.",
		steps: []string{
			"If another alert fires for this service, resolve that first. Check that the service runs, and that Prometheus can scrape it.",
			"Look at the lag of the consumer group, or the length of the queue. If events wait there, search the log of the service for errors of the broker and for `messages wait for`.",
			"If no events wait, check the producer, and that the handler reads the right topic.",
			"If the handler was renamed, give it its old subscriber ID, or old events count as new. If it was removed, silence the alert for a day.",
			"If the handler stops regularly, see [Exempt a handler that stops at night](#exempt-a-handler-that-stops-at-night).",
		},
	}, {
		title: "Size of batches", unit: "short",
		query: `sum by (` + serviceLabels + `, subscriber) (rate(idempotency_batch_size_sum[5m]))
  / sum by (` + serviceLabels + `, subscriber) (rate(idempotency_batch_size_count[5m]))`,
		about: "How many events share a transaction in a batch handler. If that is near 1 under load, batches fail or events have few ordering keys.",
	}, {
		title: "Duplicates within a minute", unit: "ops",
		query: `sum by (` + serviceLabels + `, subscriber) (rate(idempotency_duplicate_age_seconds_bucket{le=~"60|60.0"}[5m]))`,
		about: "Duplicates that arrive within a minute of the first delivery. Often, two consumers get the same message after a rebalance.",
	}, {
		title: "Retries and failures", unit: "ops",
		query: `sum by (` + serviceLabels + `, subscriber, outcome) (rate(idempotency_attempts_total{outcome=~"retried|returned|parked|failed|refused"}[5m]))`,
		about: "After `retried`, the middleware tries again, or the event has waited for a minute. The broker redelivers after `returned`. The dead-letter queue gets `failed` and `refused`.",
	}, {
		title: "New dead letters", unit: "short",
		query: deadLetters,
		about: "Events that failed on all their attempts in the last 15 minutes. The graph drops to 0 if all of them have been processed since.",
		alert: "IdempotencyDeadLetter", when: "> 0", period: "2m", severity: "critical",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} failed to process an event from topic {{ $labels.topic }}",
		happened: "The handler failed on all its attempts, or the message has no valid event ID. No redelivery has succeeded within 2 minutes.",
		affected: "The event has had no effect and is in the dead-letter queue. If you have no dead-letter queue, the broker redelivers the event until it succeeds.",
		steps: []string{
			"Open the operator page, which lists the events that failed and their errors. You can also search the log of the service for `event failed`.",
			"Fix the cause.",
			"Move the message from the dead-letter queue back to its topic. See [Replay dead letters](guides/errors.md#replay-dead-letters). The alert ends after 15 minutes, even if the message is still there.",
		},
	}, {
		title: "Events held for another service", unit: "short",
		query: `sum by (` + serviceLabels + `, subscriber) (idempotency_unavailable_events)`,
		about: "Events that are held in memory because their handler returned `Unavailable`. They are retried until the other service is back.",
	}, {
		title: "Parked events", unit: "short",
		query: `max by (` + serviceLabels + `, name, waits_for) (idempotency_parked_events)`,
		about: "Each waits for its next `retry`, another `service`, a `person`, or an earlier event with the same ordering `key`. The broker shows no lag for them.",
	}, {
		title: "Size of parked events", unit: "bytes",
		query: `max by (` + serviceLabels + `, name) (idempotency_parked_bytes)`,
		about: "The size of the messages that the database keeps for a retry.",
	}, {
		title: "Parked events that failed", unit: "short",
		query: failedEvents,
		about: "Parked events that wait for a retry or a person. This graph needs the recording rules of alerts.yml.",
		alert: "IdempotencyParkedMany", rule: parksMany, period: "1m", severity: "critical",
		summary: "{{ $labels.job }}: {{ $labels.name }} has failed on many events and parked them",
		happened: "Five events have failed within 15 minutes, and the handler has parked more than a tenth of its events in the last 4 minutes. " +
			"The usual cause is a bad deploy. Errors that are marked as `Unavailable` do not count.",
		affected: "These events have had no effect, and more may wait at the broker. None of them is lost. The alert lasts until they are processed or discarded.",
		steps: []string{
			"Open the operator page, which groups parked events by their error.",
			"If a deploy caused the error, roll it back or deploy a fix. The service retries parked events when it starts. For those that wait for a person, run `idempotency retry-all SUBSCRIBER`.",
			correctStep,
			"If another service is down, repair it. Let the handler mark such errors as `Unavailable`, so that a short outage calls nobody.",
		},
	}, {
		title: "Oldest parked event", unit: "s",
		query: `time() - min by (` + serviceLabels + `, name) (idempotency_oldest_parked_timestamp_seconds)`,
		about: "How long the oldest event has been parked.",
		alert: "IdempotencyParkedLong", when: "> 1800", period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: an event of {{ $labels.name }} has been parked for {{ $value | humanizeDuration }}",
		happened: "An event has been parked for more than 30 minutes. Its retries keep failing, another service is down, or it waits for a person.",
		affected: "This event is late, and so are later events with the same ordering key. None of them is lost.",
		steps: []string{
			"Open the operator page, which groups parked events by their error.",
			"Fix the cause. Then retry the events on the page, or wait for their next retry. For the schedule of retries, see [Parking](guides/parking.md).",
			correctStep,
		},
	}, {
		title: "Parked events that wait for a person", unit: "short",
		query: `max by (` + serviceLabels + `, name) (idempotency_parked_events{waits_for="person"})`,
		about: "Events that are not retried until somebody asks for it.",
		alert: "IdempotencyParkedStuck", when: "> 0", period: "0m", severity: "critical",
		summary:  "{{ $labels.job }}: parked events of {{ $labels.name }} that wait for a person: {{ $value }}",
		happened: "A parked event will not be retried automatically. It has used up its retries, its error is permanent, or the middleware refused its message.",
		affected: "The event waits until you retry or discard it. Later events with the same ordering key usually wait behind it.",
		steps: []string{
			"Open the operator page, which shows the error and the payload of each parked event.",
			"Fix the cause and retry the events.",
			correctStep,
			"Discard an event only if nobody needs it, because you cannot undo that.",
		},
	}, {
		title: "Parked events without a subscriber", unit: "short",
		query: `max by (` + serviceLabels + `, name) (sum without (waits_for) (idempotency_parked_events) * (1 - idempotency_parking_served))`,
		about: "Events that no running instance retries. Some are normal during a deployment.",
		alert: "IdempotencyParkedUnserved", when: "> 0", period: "15m", severity: "critical",
		summary:  "{{ $labels.job }}: parked events of {{ $labels.name }} that no subscriber retries: {{ $value }}",
		happened: "Events are parked under a subscriber ID that no running instance has used for 15 minutes. The service was stopped, its subscriber ID was changed, or it now runs without parking.",
		affected: "None of these events is retried. If the handler still runs, it processes later events before them.",
		steps: []string{
			"Start the service. If its handler has another subscriber ID now, give it the one that the alert names, with `WithSubscriberIDs` or in `parking.Subscriber`.",
			"If nobody needs the events, discard them on the operator page.",
		},
	}, {
		title: "Parking is full", unit: "short",
		query: `max by (` + serviceLabels + `, name) (idempotency_parking_full)`,
		about: "1 if a limit keeps messages from being parked.",
		alert: "IdempotencyParkingFull", when: "> 0", period: "5m", severity: "critical",
		summary:  "{{ $labels.job }}: {{ $labels.name }} holds messages, because it cannot park any more",
		happened: "For 5 minutes, a message could not be parked. Either it is too large, or the parked events of the subscriber or of one ordering key have reached their limit.",
		affected: "The message is held instead. It blocks the messages behind it at the broker, even those with other ordering keys. None of them is lost.",
		steps: []string{
			"Open the operator page. Fix the cause of the largest group of parked events, and retry that group to make room.",
			"If that takes long or a message is too large, raise `parking.WithLimit` or `parking.WithKeyLimit`, as the log says. See [Options](options.md).",
		},
	}, {
		title: "Same event ID, different content", unit: "short",
		query: recent(`idempotency_attempts_total{outcome="conflict"}`, "15m", "subscriber, topic"),
		about: "Conflicts in the last 15 minutes. A conflict is a message that reuses an event ID with other content.",
		alert: "IdempotencyConflict", when: "> 0", period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} refused an event from topic {{ $labels.topic }}, because another event has the same event ID",
		happened: "A message has the event ID of a processed event, but other content. Either a producer gave one event ID to two events, or it sent the same event again with changed fields.",
		affected: "The second event has had no effect, and is parked or in the dead-letter queue. The first one stays processed.",
		steps: []string{
			"Open the operator page, which shows when the first event was processed. If the second one is parked, the page also shows its message.",
			"If the second message corrects the first, do not give it a new event ID, because handlers would process the event twice. Where the first is still parked, run `idempotency correct SUBSCRIBER ID FILE`.",
			"If they are two separate events, fix the producer. Publish the second one with an event ID of its own only if no handler has processed it, because every handler will run.",
			"If they are the same, nothing is missing. Pass the fields that change to `WithIgnoredFields`, so that such messages count as duplicates.",
		},
	}, {
		title: "Oldest event in progress", unit: "s",
		query: `time() - min by (` + serviceLabels + `, subscriber) (idempotency_oldest_waiting_timestamp_seconds)`,
		about: "How long an instance has had an event that it retries, or whose handler has run for a minute.",
		alert: "IdempotencyWaiting", when: "> 300", period: "0m", severity: "critical",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} has been working on one event for {{ $value | humanizeDuration }}",
		happened: "An instance has been working on one event for more than 5 minutes. The handler may hang or wait for a lock. Or the event is held, because the database or another service is down or a setting is wrong.",
		affected: "This event is late, and it often blocks the events behind it. None of them is lost.",
		steps: []string{
			"Search the log of the service for `messages wait for`. The line names the cause. For the fix, see [Log lines](troubleshooting.md#log-lines).",
			"If messages wait for their handler, look for a database session that blocks the handler, and end it. See [Find a lock](troubleshooting.md#find-a-lock).",
			"If the handler hangs elsewhere, add Watermill's `middleware.Timeout`, and pass `msg.Context()` to the calls of the handler. The event then fails instead of hanging. A restart alone ends this alert only for 5 minutes.",
			"If you cannot wait for a deploy, run `idempotency skip SUBSCRIBER ID` with the event ID from the log. Restart the service when the command asks for it. This handler then does not process the event.",
			"If the handler is meant to take so long, raise the limit of this alert.",
		},
	}, {
		title: "Events that go back to the broker", unit: "short",
		query: recent(`idempotency_attempts_total{outcome="returned"}`, "5m", "subscriber, topic"),
		about: "Some are normal while an instance stops.",
		alert: "IdempotencyReturned", when: "> 0", period: "15m", severity: "critical",
		summary:  "{{ $labels.job }}: events from topic {{ $labels.topic }} go back to the broker before {{ $labels.subscriber }} has processed them",
		happened: "For 15 minutes, events have kept going back to the broker unprocessed. Either the broker stops waiting for the ack, or the consumer nacks them.",
		affected: "The events of this subscriber and topic make no progress. None of them is lost.",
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
		happened: "A handler succeeded more than 30 minutes ago, but the messages that it returned are still not published.",
		affected: "The services that read these messages get them late. No message is lost, because the database stores them.",
		steps: []string{
			"Open the operator page, which lists the messages. Search the log of the service for `messages wait for a publisher` and `left behind`.",
			"If the broker was down, repair it. The middleware tries to publish the messages each minute, but only after the handler has received an event since the service started.",
			"If the broker refuses the messages, for example because they are too large, raise its limit and restart the service.",
			"If the handler was removed, start it again, because only that handler publishes its messages.",
			"Discard messages on the page only if nobody needs them.",
		},
	}, {
		title: "Messages in the outbox", unit: "short",
		query: `max by (` + serviceLabels + `, outbox) (idempotency_outbox_messages)`,
		about: "Messages that the broker has not taken yet.",
	}, {
		title: "Oldest message in the outbox", unit: "s",
		query: `time() - min by (` + serviceLabels + `, outbox) (idempotency_oldest_outbox_timestamp_seconds)`,
		about: "How long the oldest message has waited. A few seconds are normal.",
		alert: "IdempotencyOutboxStuck", when: "> 300", period: "0m", severity: "critical",
		summary:  "{{ $labels.job }}: a message has waited in outbox {{ $labels.outbox }} for {{ $value | humanizeDuration }}",
		happened: "A message has been in the outbox for more than 5 minutes. The broker is down or refuses the message, or `Forward` does not run or cannot keep up.",
		affected: "The services that read this message get it late, and later messages wait behind it. None of them is lost.",
		steps: []string{
			"Open the operator page or run `idempotency outbox NAME` to see the first message. Search the log of the service for `outbox cannot`.",
			"If the broker is down, repair it. The outbox then continues by itself. Do not publish its messages by hand, because they would arrive twice.",
			"If the broker refuses the message, for example because it is too large, raise its limit. If nobody needs the message, run `idempotency discard-outbox NAME NUMBER`. You cannot undo that.",
			"If the log has no such line, check that an instance runs `Forward` on this outbox. If that is too slow, set `outbox.WithKey`. See [Outbox](guides/outbox.md).",
		},
	}, {
		title: "Outbox is readable", unit: "short",
		query: `min by (` + serviceLabels + `, outbox) (idempotency_outbox_readable)`,
		about: "0 if the database role may insert into an outbox, but not read it.",
		alert: "IdempotencyOutboxUnreadable", when: "< 1", period: "5m", severity: "critical",
		summary:  "{{ $labels.job }}: the service may not read its outbox {{ $labels.outbox }}",
		happened: "For 5 minutes, the database role of the service has been allowed to insert into an outbox, but not to read it.",
		affected: "`Forward` cannot publish with this role, and the metrics cannot show how many messages wait. None of them is lost.",
		steps:    []string{"Grant `select` on the table to the role. The outbox then continues by itself. See [Privileges](tables.md#privileges)."},
	}, {
		title: "Uncertain calls", unit: "short",
		query: `max by (` + serviceLabels + `) (idempotency_uncertain_calls)`,
		about: "Calls to other services that got no answer, and so may have been executed.",
		alert: "IdempotencyUncertainCall", when: "> 0", period: "5m", severity: "warning",
		summary:  "{{ $labels.job }}: calls to other services that may have been executed: {{ $value }}",
		happened: "A call to another service got no answer, so it may have been executed. The middleware does not repeat it, because that could charge a customer twice.",
		affected: "The events that need the answers of these calls are not processed. They are parked or in the dead-letter queue.",
		steps: []string{
			"Open the operator page, which lists the calls.",
			"Look up each call at the other service, and enter on the page what you find. See [Settle uncertain calls](guides/payments.md#settle-uncertain-calls).",
			"If the event is parked, retry it. Otherwise, move it from the dead-letter queue back to its topic. See [Replay dead letters](guides/errors.md#replay-dead-letters).",
		},
	}, {
		title: "Stored claims", unit: "short",
		query: `max by (` + serviceLabels + `, subscriber) (idempotency_claims)`,
		about: "The number grows until the retention has passed. Then it follows the traffic.",
	}, {
		title: "Overdue claims", unit: "s",
		query: `clamp_min(` + overdue + `, 0)`,
		about: "How much older the oldest claim is than the retention.",
		alert: "IdempotencyNotPurged", when: "> 3 * 3600\nand " + isNotCatchingUp + "\nunless " + isSilent, period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: old claims of {{ $labels.subscriber }} should have been deleted {{ $value | humanizeDuration }} ago",
		happened: "Each instance should delete old claims once an hour. This subscriber has claims that are older than the retention, and that backlog has not shrunk in 3 hours.",
		affected: "No event is affected, but the table of claims keeps growing.",
		steps: []string{
			"Search the log of the service for `purge failed`. The line says why the database refuses to delete them.",
			"If the log has `purge is still deleting`, the database deletes claims too slowly, so check its load. With `shards`, the field `err` names the database that is slow or does not answer.",
			"Check that `WithRetention` is set, and that you pass the same retention to `metrics.New`.",
			"If the subscriber no longer runs, delete its claims with `store.Purge`. See [Delete old claims](guides/retention.md).",
			"If `IdempotencyUnpublished` fires for this subscriber, resolve that first. The claim of an event is not deleted while the event has unpublished messages.",
		},
	}, {
		title: "Oldest duplicate, compared with the retention", unit: "percentunit",
		query: `histogram_quantile(1, ` + recent("idempotency_duplicate_age_seconds_bucket", "1h", "subscriber, le") + `)
/ on (` + serviceLabels + `) group_left () max by (` + serviceLabels + `) (idempotency_retention_seconds)`,
		about: "The age of the oldest duplicate of the last hour. The graph has steps, and 100 % means more than half of the retention.",
		alert: "IdempotencyRetentionTooShort", when: "> 0.5", period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} got a duplicate shortly before its claim would have been deleted",
		happened: "A duplicate arrived when more than half of the retention had passed since the event was processed. The retention may be too short.",
		affected: "No event is affected yet, because the duplicate was skipped. A duplicate that arrives after the retention finds no claim, so it is processed again.",
		steps: []string{
			"If somebody replays old events, stop the replay.",
			"Raise the retention in `WithRetention` and in `metrics.New`. See [Delete old claims](guides/retention.md).",
			"Continue the replay. Leave out events that are older than the old retention, because their claims are gone.",
		},
	}, {
		title: "Time per phase (95th percentile)", unit: "s",
		query: `histogram_quantile(0.95, sum by (` + serviceLabels + `, le, phase) (rate(idempotency_phase_seconds_bucket[5m])))`,
		about: "A slow claim waits for a connection or for another delivery of the event. A slow commit waits for the disk or a standby.",
	}, {
		title: "Mistakes in the wiring", unit: "short",
		// The range bridges a restart, after which the library has to find the mistake again.
		query: `max by (` + serviceLabels + `, mistake) (last_over_time(idempotency_wiring_mistake[15m]))`,
		about: "1 for each mistake in the setup of the service that an instance has logged.",
		alert: "IdempotencyWiringMistake", when: "> 0", period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: {{ $labels.mistake }}",
		happened: "The library has logged a mistake in the setup of the service, such as a write that misses the event's transaction.",
		affected: "The service may seem to work. Depending on the mistake, an event can take effect twice, out of order or not at all.",
		steps: []string{
			"Search the log for the text in the label `mistake`. Begin at the start of the instance, because most of these lines are logged only once.",
			"Change what the line says, and deploy. See [Troubleshooting](troubleshooting.md). The alert ends 15 minutes after the last instance with the mistake has stopped.",
			"If a handler writes outside of its transaction on purpose, name it in `WithUnprotectedWrites`. If another setup is intended, silence the alert for that value of `mistake`.",
		},
	}, {
		title: "Database answers", unit: "short",
		query: `min by (` + serviceLabels + `) (idempotency_store_up)`,
		about: "1 if the metrics can read the database.",
		alert: "IdempotencyDatabaseDown", when: "< 1", period: "2m", severity: "critical",
		summary:  "{{ $labels.job }}: the database does not answer",
		happened: "For 2 minutes, at least one instance has been unable to read its metrics from the database. The database returns an error, or does not answer within 5 seconds.",
		affected: "All events of this service may be held or wait at the broker. None of them is lost, and the consumers continue when the database is back.",
		steps: []string{
			"Run `idempotency status` with the `DATABASE_URL` of the service. It prints the error.",
			"Repair the database. There is nothing to repair in the service.",
			"If the consumers work, only the metrics are affected. Check the pool of the store that you pass to `metrics.New`, and the privileges of its database role.",
		},
	},
}
