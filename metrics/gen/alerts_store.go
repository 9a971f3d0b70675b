package main

// This file defines the alerts about the database and the messages, calls and claims stored in it.
// Each alert's condition applies to the query declared above it, which the alert's panel plots.

var unpublishedAgeQuery = ageOfOldest("idempotency_oldest_unpublished_timestamp_seconds", "subscriber")

// unpublishedAlert allows extra time after a pause, because an instance that started during the
// pause only publishes old messages once it has received its first event.
var unpublishedAlert = &alert{
	name:       "IdempotencyUnpublished",
	condition:  "> 1800\nunless " + wasPaused("10m"),
	pendingFor: fireImmediately,
	severity:   severityCritical,

	summary: "{{ $labels.job }}: outgoing messages from handler {{ $labels.subscriber }} are still unpublished " +
		"after {{ $value | humanizeDuration }}",
	problem: "Outgoing messages that the handler returned more than 30 minutes ago still haven't been published.",
	impact:  "The messages are delayed, but they're safe in the database.",
	steps: []string{
		"If the logs contain `messages wait for a publisher`, check the broker. " +
			"If it's rejecting a message as too large, raise its size limit and restart the service.",
		"Check that the handler is running and has received an event since startup. " +
			"It doesn't publish leftover messages until its first event arrives.",
		"If you no longer need the messages, discard them in the library's web UI.",
	},
}

var outboxAgeQuery = ageOfOldest("idempotency_oldest_outbox_timestamp_seconds", "outbox")

var outboxStuckAlert = &alert{
	name:       "IdempotencyOutboxStuck",
	condition:  "> 300",
	pendingFor: fireImmediately,
	severity:   severityCritical,

	summary: "{{ $labels.job }}: a message has been waiting in outbox {{ $labels.outbox }} " +
		"for {{ $value | humanizeDuration }}",
	problem: "A message has been waiting in the outbox for more than 5 minutes.",
	impact: "The message is delayed, and later messages are waiting behind it. " +
		"Don't publish them manually, because the outbox will send them again when it recovers.",
	steps: []string{
		"Run `idempotency status` or open the library's web UI to see why the outbox is stuck. " +
			"[Stuck outboxes](guides/operate.md#stuck-outboxes) explains each cause.",
		"If the logs contain `outbox cannot`, fix the error in that line. " +
			"If the broker is rejecting a message, see [The outbox is stuck](troubleshooting.md#the-outbox-is-stuck).",
		"Otherwise, check that a running instance is forwarding this outbox. " +
			"If forwarding can't keep up, set `outbox.WithKey` to publish concurrently.",
	},
}

var outboxReadableQuery = promQL(`min by ($service, outbox) (idempotency_outbox_readable)`)

var outboxUnreadableAlert = &alert{
	name:       "IdempotencyOutboxUnreadable",
	condition:  "< 1",
	pendingFor: "5m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: the service doesn't have permission to read outbox {{ $labels.outbox }}",
	problem: "The service's database role can insert into the outbox table but can't read it.",
	impact:  "The service can't forward the outbox's messages to the broker, so they're waiting in the table.",
	steps: []string{
		"Grant the role `select` on the outbox table. See [Privileges](tables.md#privileges).",
	},
}

var delayedOverdueQuery = promQL(`max by ($service, outbox) (idempotency_delayed_overdue_seconds)`)

// delayedOverdueAlert gives a due message as long as [outboxStuckAlert] gives any other. It makes
// no exception for a burst that is still draining, because every message that falls due in the
// meantime has to wait behind the burst.
var delayedOverdueAlert = &alert{
	name:       "IdempotencyDelayedMessagesOverdue",
	condition:  "> 300",
	pendingFor: fireImmediately,
	severity:   severityCritical,

	summary: "{{ $labels.job }}: a delayed message in outbox {{ $labels.outbox }} " +
		"is overdue by {{ $value | humanizeDuration }}",
	problem: "A delayed message was due more than 5 minutes ago and hasn't been sent.",
	impact: "This outbox's delayed messages are late, but not lost. " +
		"Don't publish them manually, because they'll go out once you've fixed the cause.",
	steps: []string{
		"If `IdempotencyOutboxStuck` is also firing, resolve it first. " +
			"Delayed messages wait for a blocked outbox to recover, even when they're due.",
		"Run `idempotency status` twice, a minute apart. If the row number under NEXT DUE changes, " +
			"the outbox is working through a burst of messages, and the alert will clear once it catches up.",
		"If the logs contain `outbox cannot`, fix the error in that line. " +
			"If they contain `the outbox table rejects`, " +
			"see [Rejected delayed messages](reference/outbox.md#rejected-delayed-messages).",
		"Otherwise, check that a running instance is forwarding this outbox with `outbox.WithDelays`. " +
			"A deployment or rollback may have removed the option.",
	},
}

var delayedReadableQuery = promQL(`min by ($service, outbox) (idempotency_delayed_readable)`)

var delayedUnreadableAlert = &alert{
	name:       "IdempotencyDelayedMessagesUnreadable",
	condition:  "< 1",
	pendingFor: "5m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: the service can't read the delayed messages in outbox {{ $labels.outbox }}",
	problem: "The service hasn't been able to read the outbox's delayed messages table for 5 minutes. " +
		"The table's name is the outbox's name followed by `_delayed`.",
	impact: "Delayed messages may be stuck, and `IdempotencyDelayedMessagesOverdue` won't fire if they are.",
	steps: []string{
		"Check that the service's database role has `select` on the table. See [Privileges](tables.md#privileges).",
		"If it does, look for a session that has locked the table, such as a migration.",
	},
}

var uncertainCallsQuery = promQL(`max by ($service) (idempotency_uncertain_calls)`)

var uncertainCallAlert = &alert{
	name:       "IdempotencyUncertainCall",
	condition:  "> 0",
	pendingFor: "5m",
	severity:   severityWarning,

	summary: "{{ $labels.job }}: external calls have no recorded response " +
		"and may or may not have been executed ({{ $value }} in total)",
	problem: "A call to an external service, made with `Call.Once`, has no recorded response, " +
		"so it may or may not have been executed.",
	impact: "The event that made the call can't finish without the response. " +
		"If the call isn't safe to repeat, the event is parked (set aside in the database) " +
		"or in your dead-letter queue.",
	steps: []string{
		"Run `idempotency status` or open the library's web UI to find the call.",
		"Check with the provider whether the call went through, and record the outcome " +
			"as described in [Settle uncertain calls](guides/operate.md#settle-uncertain-calls).",
	},
}

var overdueClaimsQuery = `clamp_min(` + claimsOverdueBy + `, 0)`

var notPurgedAlert = &alert{
	name: "IdempotencyNotPurged",
	condition: "> 3 * 3600" +
		"\nand " + isNotCatchingUp +
		"\nunless " + hadNoTraffic +
		"\nunless " + wasPaused("3h"),
	pendingFor: fireImmediately,
	severity:   severityWarning,

	summary: "{{ $labels.job }}: handler {{ $labels.subscriber }} has expired claims " +
		"that should have been deleted {{ $value | humanizeDuration }} ago",
	problem: "Some claims (the rows that record processed events) are older than the retention period, " +
		"and the cleanup backlog hasn't shrunk in 3 hours.",
	impact: "Events aren't affected, but the claims table keeps growing.",
	steps: []string{
		"Search the logs for `purge failed`. " +
			"If you find `purge is still deleting` instead, the database can't delete claims fast enough.",
		"Check that you pass the same retention period to `WithRetention` and `metrics.New`.",
		"If `IdempotencyUnpublished` is also firing, resolve it first. " +
			"A claim isn't deleted until the messages that the handler returned for that event have been published.",
		"If you've removed the handler, delete its claims with `store.Purge`.",
	},
}

var duplicateAgeQuery = dividedByRetention(
	"histogram_quantile(1, "+recentIncrease("idempotency_duplicate_age_seconds_bucket", "1h", "subscriber, le")+")",
	"", // indent
)

var retentionTooShortAlert = &alert{
	name:       "IdempotencyRetentionTooShort",
	condition:  "> 0.5\nunless " + hadLongPause,
	pendingFor: fireImmediately,
	severity:   severityWarning,

	summary: "{{ $labels.job }}: handler {{ $labels.subscriber }} received a duplicate " +
		"more than halfway through the retention period",
	problem: "A duplicate arrived when the original event's claim (the row that records it as processed) " +
		"was already more than halfway through its retention period.",
	impact: "This duplicate was skipped, but one that arrives after its claim has been deleted will be processed again.",
	steps: []string{
		"Stop any replay of old events, and increase the retention period in both `WithRetention` and `metrics.New`.",
		"When you resume the replay, leave out events older than the previous retention period. " +
			"Their claims are already gone, so they would be processed again.",
	},
}

var databaseUpQuery = promQL(`min by ($service) (idempotency_store_up)`)

var databaseDownAlert = &alert{
	name:       "IdempotencyDatabaseDown",
	condition:  "< 1",
	pendingFor: "2m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: the database is unreachable from " + disconnectedInstances,
	problem: "At least one instance has been unable to read its metrics from the database for 2 minutes.",
	impact: "The affected instances may have stopped processing events. " +
		"They'll resume on their own once they can reach the database.",
	steps: []string{
		"If only some instances are affected, then the database is up and `idempotency status` may look normal. " +
			"Search those instances' logs for `messages wait for`. " +
			"Fix their network access or credentials, or stop them so that the healthy instances take over.",
		"If all instances are affected, run `idempotency status` with the service's `DATABASE_URL` to see the error, " +
			"then fix the database.",
		"If the affected instances are still processing events, only the metrics are failing. " +
			"Check the connection pool and database privileges of the store you pass to `metrics.New`.",
	},
}

// disconnectedInstances is a Prometheus template that names up to five instances that can't reach
// the database. Putting the instance in a label instead would page someone once per instance when
// the database is down.
const disconnectedInstances = `{{ $all := printf "idempotency_store_up{cluster=%q, namespace=%q, job=%q}" ` +
	`$labels.cluster $labels.namespace $labels.job }}` +
	`{{ $down := print $all " == 0" | query | sortByLabel "instance" }}` +
	`{{ len $down }} of {{ query $all | len }} instances:` +
	`{{ range $i, $one := $down }}` +
	`{{ if lt $i 5 }} {{ $one.Labels.instance }}{{ else if eq $i 5 }} and more{{ end }}` +
	`{{ end }}`
