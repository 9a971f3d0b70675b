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

	summary: "{{ $labels.job }}: messages that {{ $labels.subscriber }} returned have been unpublished " +
		"for {{ $value | humanizeDuration }}",
	problem: "The messages that a handler returned more than 30 minutes ago are still not published.",
	impact:  "The messages are late, but not lost.",
	steps: []string{
		"If the log has `messages wait for a publisher`, repair the broker. " +
			"If a message is too large, raise the broker's limit and restart the service.",
		"Check that the handler runs, and has received an event since its start. " +
			"Only then does it publish its old messages.",
		"If nobody needs the messages, discard them on the operator page.",
	},
}

var outboxAgeQuery = ageOfOldest("idempotency_oldest_outbox_timestamp_seconds", "outbox")

var outboxStuckAlert = &alert{
	name:       "IdempotencyOutboxStuck",
	condition:  "> 300",
	pendingFor: fireImmediately,
	severity:   severityCritical,

	summary: "{{ $labels.job }}: a message has waited in outbox {{ $labels.outbox }} " +
		"for {{ $value | humanizeDuration }}",
	problem: "A message has been in the outbox for more than 5 minutes.",
	impact:  "The message is late, and later messages wait behind it.",
	steps: []string{
		"If the log has `outbox cannot`, repair the broker, " +
			"or see [When messages wait](guides/outbox.md#when-messages-wait). " +
			"Do not publish the messages by hand, because they would arrive twice.",
		"Otherwise, check that an instance forwards this outbox. If that is too slow, set `outbox.WithKey`.",
	},
}

var outboxReadableQuery = promQL(`min by ($service, outbox) (idempotency_outbox_readable)`)

var outboxUnreadableAlert = &alert{
	name:       "IdempotencyOutboxUnreadable",
	condition:  "< 1",
	pendingFor: "5m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: the service may not read its outbox {{ $labels.outbox }}",
	problem: "The database role of the service may insert into an outbox, but not read it.",
	impact:  "This role cannot forward the messages, so they wait.",
	steps: []string{
		"Grant `select` on the table to the role. See [Privileges](tables.md#privileges).",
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

	summary: "{{ $labels.job }}: a delayed message of outbox {{ $labels.outbox }} " +
		"is overdue by {{ $value | humanizeDuration }}",
	problem: "A delayed message was due more than 5 minutes ago and hasn't been sent.",
	impact:  "This outbox's delayed messages are late, but not lost.",
	steps: []string{
		"If `IdempotencyOutboxStuck` is firing too, resolve that first, because due messages wait for the outbox.",
		"Run `idempotency status` twice. If the row number under NEXT DUE changes, " +
			"a burst is draining, and the alert clears once the outbox catches up.",
		"If the log has `outbox cannot`, fix the error in that line.",
		"Otherwise, start an instance that forwards this outbox with `outbox.WithDelays`. " +
			"A deployment or rollback may have removed the option.",
	},
}

var delayedReadableQuery = promQL(`min by ($service, outbox) (idempotency_delayed_readable)`)

var delayedUnreadableAlert = &alert{
	name:       "IdempotencyDelayedMessagesUnreadable",
	condition:  "< 1",
	pendingFor: "5m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: the service cannot read the delayed messages of outbox {{ $labels.outbox }}",
	problem: "For 5 minutes, the service has been unable to read an outbox's table of delayed messages.",
	impact:  "Delayed messages may be stuck, and `IdempotencyDelayedMessagesOverdue` can't detect that.",
	steps: []string{
		"Check that the service's role has `select` on the table. See [Privileges](tables.md#privileges).",
		"If it does, look for a session that has locked the table, such as a migration.",
	},
}

var uncertainCallsQuery = promQL(`max by ($service) (idempotency_uncertain_calls)`)

var uncertainCallAlert = &alert{
	name:       "IdempotencyUncertainCall",
	condition:  "> 0",
	pendingFor: "5m",
	severity:   severityWarning,

	summary: "{{ $labels.job }}: calls to other services that may have been executed: {{ $value }}",
	problem: "A call to another service got no answer, so it may have been executed.",
	impact:  "The events that need the answer are parked or in the dead-letter queue.",
	steps: []string{
		"Follow [Settle uncertain calls](guides/operate.md#settle-uncertain-calls).",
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

	summary: "{{ $labels.job }}: old claims of {{ $labels.subscriber }} " +
		"should have been deleted {{ $value | humanizeDuration }} ago",
	problem: "Some claims are older than the retention, and that backlog has not shrunk in 3 hours.",
	impact:  "No event is affected, but the table of claims keeps growing.",
	steps: []string{
		"Search the log for `purge failed`. If it has `purge is still deleting` instead, the database is too slow.",
		"Check that `WithRetention` and `metrics.New` get the same retention.",
		"If `IdempotencyUnpublished` fires, resolve that first, " +
			"because a claim stays until its returned messages are published.",
		"If the handler was removed, delete its claims with `store.Purge`.",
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

	summary: "{{ $labels.job }}: {{ $labels.subscriber }} got a duplicate " +
		"shortly before its claim would have been deleted",
	problem: "A duplicate arrived after more than half of the retention. " +
		"One that arrives after the retention is processed again.",
	impact: "This duplicate was skipped, so it has done no harm.",
	steps: []string{
		"Stop any replay of old events, and raise the retention in `WithRetention` and `metrics.New`.",
		"When you continue, leave out events that are older than the old retention, because their claims are gone.",
	},
}

var databaseUpQuery = promQL(`min by ($service) (idempotency_store_up)`)

var databaseDownAlert = &alert{
	name:       "IdempotencyDatabaseDown",
	condition:  "< 1",
	pendingFor: "2m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: the database is unreachable from " + disconnectedInstances,
	problem: "For 2 minutes, at least one instance has been unable to read its metrics from the database.",
	impact:  "The events of these instances may wait. Their consumers continue when they reach the database again.",
	steps: []string{
		"If only some instances are affected, the database is up, and `idempotency status` may show nothing. " +
			"Search their log for `messages wait for`. " +
			"Repair their network or credentials, or stop them so that the others take over.",
		"If all are affected, run `idempotency status` with the `DATABASE_URL` of the service to see the error, " +
			"and repair the database.",
		"If their consumers work, check the pool and the privileges of the store that you pass to `metrics.New`.",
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
