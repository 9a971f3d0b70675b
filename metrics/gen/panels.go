package main

import "strings"

// panel is a graph of the dashboard. With a condition it is an alert as well.
// If you change an alert's thresholds or steps, update its runbook in alerts.md.tmpl too.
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

// outlastsRetention finds a pause that explains an old duplicate. The broker redelivers the last events after it, and their claims are
// kept for that.
var outlastsRetention = wasPaused("2h") + `
  / on (` + serviceLabels + `) group_left () max by (` + serviceLabels + `) (idempotency_retention_seconds) > 0.5`

// cutOffInstances names up to five instances in a summary. A label would call somebody once for each instance of a dead database.
const cutOffInstances = `{{ $all := printf "idempotency_store_up{cluster=%q, namespace=%q, job=%q}" $labels.cluster $labels.namespace $labels.job }}` +
	`{{ $down := print $all " == 0" | query | sortByLabel "instance" }}` +
	`{{ len $down }} of {{ query $all | len }} instances:` +
	`{{ range $i, $one := $down }}{{ if lt $i 5 }} {{ $one.Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}{{ end }}`

const correctStep = "If the payload is wrong, follow [Correct a malformed event](guides/correct.md)."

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
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} was busy, and has stopped finishing events",
		happened: "The handler has finished no event for 12 minutes, after about an hour of steady traffic.",
		affected: "Unless the producer is idle, events wait. The alert ends with the next finished event, or after a day.",
		steps: []string{
			"Check the broker's lag. If events wait, check that the service runs, and search its log for errors of the broker and for `messages wait for`.",
			"If none wait, check the producer and the handler's topic. After a rename, see [Rename a handler](guides/handlers.md#rename-a-handler).",
			"If it is normal that no events arrive, see [Exempt a handler that stops at night](#exempt-a-handler-that-stops-at-night).",
		},
	}, {
		title: "Paused handlers", unit: "s",
		query: pausedFor,
		about: "How long each handler has been paused. This graph needs the recording rules of alerts.yml.",
		alert: "IdempotencyPausedLong", when: "> 3600", period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} has been paused for {{ $value | humanizeDuration }}",
		happened: "The handler has been paused for more than an hour.",
		affected: "Its new and parked events wait. After a restart, so do its returned messages that are not yet published. The broker may delete events that wait too long.",
		steps: []string{
			"Find out who paused it with `idempotency changes SUBSCRIBER`, and ask whether the repair is finished.",
			"If it is, run `idempotency resume SUBSCRIBER`.",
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
		happened: "An event has failed on all its attempts, or has no valid event ID.",
		affected: "The event is in the dead-letter queue. If you have none, the broker keeps redelivering it.",
		steps: []string{
			"Find the error on the operator page, and fix its cause.",
			"Follow [Replay dead letters](guides/errors.md#replay-dead-letters). The alert ends after 15 minutes, even if the message is still there.",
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
		summary:  "{{ $labels.job }}: {{ $labels.name }} has failed on many events and parked them",
		happened: "At least five events have failed, and the handler has lately parked more than a tenth of its events.",
		affected: "These events are late, but not lost.",
		steps: []string{
			"Find the error on the operator page. If a deployment caused it, roll back. If another service is down, repair it.",
			"Run `idempotency retry-all SUBSCRIBER`.",
			correctStep,
		},
	}, {
		title: "Oldest parked event", unit: "s",
		query: `time() - min by (` + serviceLabels + `, name) (idempotency_oldest_parked_timestamp_seconds)`,
		about: "How long the oldest event has been parked.",
		alert: "IdempotencyParkedLong", period: "0m", severity: "warning",
		when:     "> 1800\nunless on (" + handlerLabels + ") " + withName(wasPaused("30m")),
		summary:  "{{ $labels.job }}: an event of {{ $labels.name }} has been parked for {{ $value | humanizeDuration }}",
		happened: "An event has been parked for more than 30 minutes.",
		affected: "This event is late, and so are later events with the same ordering key.",
		steps: []string{
			"Find the error on the operator page, fix its cause, and retry the event.",
			correctStep,
		},
	}, {
		title: "Parked events that wait for a person", unit: "short",
		query: `max by (` + serviceLabels + `, name) (idempotency_parked_events{waits_for="person"})`,
		about: "Events that are not retried until somebody asks for it.",
		alert: "IdempotencyParkedStuck", when: "> 0", period: "0m", severity: "critical",
		summary:  "{{ $labels.job }}: parked events of {{ $labels.name }} that wait for a person: {{ $value }}",
		happened: "A parked event will not be retried, because it has used up its retries or its error is permanent.",
		affected: "The event waits for you, and later events with the same ordering key usually wait behind it.",
		steps: []string{
			"Find the error on the operator page, fix its cause, and retry the event. Discard it only if nobody needs it.",
			correctStep,
		},
	}, {
		title: "Parked events without a subscriber", unit: "short",
		query: `max by (` + serviceLabels + `, name) (sum without (waits_for) (idempotency_parked_events) * (1 - idempotency_parking_served))`,
		about: "Events that no running instance retries. Some are normal during a deployment.",
		alert: "IdempotencyParkedUnserved", when: "> 0", period: "15m", severity: "critical",
		summary:  "{{ $labels.job }}: parked events of {{ $labels.name }} that no subscriber retries: {{ $value }}",
		happened: "Events are parked under a subscriber ID that no instance has used for 15 minutes.",
		affected: "Nobody retries these events, and later ones may overtake them.",
		steps: []string{
			"Start the handler with parking and with that subscriber ID. After a rename, see [Rename a handler](guides/handlers.md#rename-a-handler).",
			"If nobody needs the events, discard them on the operator page.",
		},
	}, {
		title: "Parking is full", unit: "short",
		query: `max by (` + serviceLabels + `, name) (idempotency_parking_full)`,
		about: "1 if a limit keeps messages from being parked.",
		alert: "IdempotencyParkingFull", when: "> 0", period: "5m", severity: "critical",
		summary:  "{{ $labels.job }}: {{ $labels.name }} holds messages, because it cannot park any more",
		happened: "For 5 minutes, a message could not be parked, because it is too large or a limit is reached.",
		affected: "The message is held, and blocks those behind it at the broker.",
		steps: []string{
			"To make room, fix the cause of the largest group on the operator page, and retry that group.",
			"If that is not enough, raise `parking.WithLimit` or `parking.WithKeyLimit`, as the log says.",
		},
	}, {
		title: "Same event ID, different content", unit: "short",
		query: recent(`idempotency_attempts_total{outcome="conflict"}`, "15m", "subscriber, topic"),
		about: "Conflicts in the last 15 minutes. A conflict is a message that reuses an event ID with other content.",
		alert: "IdempotencyConflict", when: "> 0", period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} refused an event from topic {{ $labels.topic }}, because another event has the same event ID",
		happened: "A message has the event ID of a processed event, but other content.",
		affected: "The second message has had no effect, and is parked or in the dead-letter queue.",
		steps: []string{
			"If it corrects the first, do not give it a new event ID, because handlers would run twice. If the first is still parked, see [Correct a malformed event](guides/correct.md).",
			"If it is a separate event, fix the producer. Publish it with a new event ID only if no handler has processed it.",
			"If it is the same event, pass the fields that change to `WithIgnoredFields`.",
		},
	}, {
		title: "Oldest event in progress", unit: "s",
		query: `time() - min by (` + serviceLabels + `, subscriber) (idempotency_oldest_waiting_timestamp_seconds)`,
		about: "How long an instance has had an event that it retries, or whose handler has run for a minute.",
		alert: "IdempotencyWaiting", when: "> 300", period: "0m", severity: "critical",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} has been working on one event for {{ $value | humanizeDuration }}",
		happened: "For more than 5 minutes, one event has been held, or its handler has been running.",
		affected: "This event is late, and it often blocks the events behind it.",
		steps: []string{
			"Search the log for `messages wait for`, and look that line up in [Log lines](troubleshooting.md#log-lines). A restart alone ends this alert only for 5 minutes.",
			"If the handler is meant to take so long, raise the limit of this alert.",
		},
	}, {
		title: "Events that go back to the broker", unit: "short",
		query: recent(`idempotency_attempts_total{outcome="returned"}`, "5m", "subscriber, topic"),
		about: "Some are normal when an instance stops or a handler is paused.",
		alert: "IdempotencyReturned", when: "> 0\nunless ignoring (topic) " + pausedFor, period: "15m", severity: "critical",
		summary:  "{{ $labels.job }}: events from topic {{ $labels.topic }} go back to the broker before {{ $labels.subscriber }} has processed them",
		happened: "For 15 minutes, events have kept going back to the broker unprocessed.",
		affected: "These events make no progress, but are not lost.",
		steps: []string{
			"Search the log for `messages wait for` and `goes back to the broker`, which name the cause.",
			"If the log has `handler takes longer than the broker waits`, raise the setting that the line names.",
		},
	}, {
		title: "Deadlocks", unit: "ops",
		query: `sum by (` + serviceLabels + `, subscriber) (rate(idempotency_deadlocks_total[5m]))`,
		about: "Attempts that the database ended and the middleware repeats. If there are many, let handlers change rows in the same order.",
	}, {
		title: "Oldest unpublished message", unit: "s",
		query: `time() - min by (` + serviceLabels + `, subscriber) (idempotency_oldest_unpublished_timestamp_seconds)`,
		about: "How long messages that a handler returned have been stored. A few seconds are normal.",
		// An instance that starts during a pause publishes old messages only after its first event.
		alert: "IdempotencyUnpublished", when: "> 1800\nunless " + wasPaused("10m"), period: "0m", severity: "critical",
		summary:  "{{ $labels.job }}: messages that {{ $labels.subscriber }} returned have been unpublished for {{ $value | humanizeDuration }}",
		happened: "The messages that a handler returned more than 30 minutes ago are still not published.",
		affected: "The messages are late, but not lost.",
		steps: []string{
			"If the log has `messages wait for a publisher`, repair the broker. If a message is too large, raise the broker's limit and restart the service.",
			"Check that the handler runs, and has received an event since its start. Only then does it publish its old messages.",
			"If nobody needs the messages, discard them on the operator page.",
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
		happened: "A message has been in the outbox for more than 5 minutes.",
		affected: "The message is late, and later messages wait behind it.",
		steps: []string{
			"If the log has `outbox cannot`, repair the broker, or see [When messages wait](guides/outbox.md#when-messages-wait). Do not publish the messages by hand, because they would arrive twice.",
			"Otherwise, check that an instance forwards this outbox. If that is too slow, set `outbox.WithKey`.",
		},
	}, {
		title: "Outbox is readable", unit: "short",
		query: `min by (` + serviceLabels + `, outbox) (idempotency_outbox_readable)`,
		about: "0 if the database role may insert into an outbox, but not read it.",
		alert: "IdempotencyOutboxUnreadable", when: "< 1", period: "5m", severity: "critical",
		summary:  "{{ $labels.job }}: the service may not read its outbox {{ $labels.outbox }}",
		happened: "The database role of the service may insert into an outbox, but not read it.",
		affected: "This role cannot forward the messages, so they wait.",
		steps:    []string{"Grant `select` on the table to the role. See [Privileges](tables.md#privileges)."},
	}, {
		title: "Uncertain calls", unit: "short",
		query: `max by (` + serviceLabels + `) (idempotency_uncertain_calls)`,
		about: "Calls to other services that got no answer, and so may have been executed.",
		alert: "IdempotencyUncertainCall", when: "> 0", period: "5m", severity: "warning",
		summary:  "{{ $labels.job }}: calls to other services that may have been executed: {{ $value }}",
		happened: "A call to another service got no answer, so it may have been executed.",
		affected: "The events that need the answer are parked or in the dead-letter queue.",
		steps:    []string{"Follow [Settle uncertain calls](guides/operate.md#settle-uncertain-calls)."},
	}, {
		title: "Stored claims", unit: "short",
		query: `max by (` + serviceLabels + `, subscriber) (idempotency_claims)`,
		about: "The number grows until the retention has passed. Then it follows the traffic.",
	}, {
		title: "Overdue claims", unit: "s",
		query: `clamp_min(` + overdue + `, 0)`,
		about: "How much older the oldest claim is than the retention.",
		alert: "IdempotencyNotPurged", period: "0m", severity: "warning",
		when:     "> 3 * 3600\nand " + isNotCatchingUp + "\nunless " + isSilent + "\nunless " + wasPaused("3h"),
		summary:  "{{ $labels.job }}: old claims of {{ $labels.subscriber }} should have been deleted {{ $value | humanizeDuration }} ago",
		happened: "Some claims are older than the retention, and that backlog has not shrunk in 3 hours.",
		affected: "No event is affected, but the table of claims keeps growing.",
		steps: []string{
			"Search the log for `purge failed`. If it has `purge is still deleting` instead, the database is too slow.",
			"Check that `WithRetention` and `metrics.New` get the same retention.",
			"If `IdempotencyUnpublished` fires, resolve that first, because a claim stays until its returned messages are published.",
			"If the handler was removed, delete its claims with `store.Purge`.",
		},
	}, {
		title: "Oldest duplicate, compared with the retention", unit: "percentunit",
		query: `histogram_quantile(1, ` + recent("idempotency_duplicate_age_seconds_bucket", "1h", "subscriber, le") + `)
/ on (` + serviceLabels + `) group_left () max by (` + serviceLabels + `) (idempotency_retention_seconds)`,
		about: "The age of the oldest duplicate of the last hour. The graph has steps, and 100 % means more than half of the retention.",
		alert: "IdempotencyRetentionTooShort", when: "> 0.5\nunless " + outlastsRetention, period: "0m", severity: "warning",
		summary:  "{{ $labels.job }}: {{ $labels.subscriber }} got a duplicate shortly before its claim would have been deleted",
		happened: "A duplicate arrived after more than half of the retention. One that arrives after the retention is processed again.",
		affected: "This duplicate was skipped, so it has done no harm.",
		steps: []string{
			"Stop any replay of old events, and raise the retention in `WithRetention` and `metrics.New`.",
			"When you continue, leave out events that are older than the old retention, because their claims are gone.",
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
		happened: "The library has logged a mistake in the setup of the service.",
		affected: "An event may take effect twice, out of order or not at all.",
		steps: []string{
			"Search the log for the text in the label `mistake`, from the start of the instance. Deploy the fix that it names. The alert ends 15 minutes later.",
			"If the setup is intended, see [Unprotected writes](troubleshooting.md#unprotected-writes), or silence the alert for that `mistake`.",
		},
	}, {
		title: "Database answers", unit: "short",
		query: `min by (` + serviceLabels + `) (idempotency_store_up)`,
		about: "1 if the metrics can read the database.",
		alert: "IdempotencyDatabaseDown", when: "< 1", period: "2m", severity: "critical",
		summary:  "{{ $labels.job }}: the database is unreachable from " + cutOffInstances,
		happened: "For 2 minutes, at least one instance has been unable to read its metrics from the database.",
		affected: "The events of these instances may wait. Their consumers continue when they reach the database again.",
		steps: []string{
			"If only some instances are affected, the database is up, and `idempotency status` may show nothing. " +
				"Search their log for `messages wait for`. Repair their network or credentials, or stop them so that the others take over.",
			"If all are affected, run `idempotency status` with the `DATABASE_URL` of the service to see the error, and repair the database.",
			"If their consumers work, check the pool and the privileges of the store that you pass to `metrics.New`.",
		},
	},
}
