package main

// panel is a graph on the Grafana dashboard.
type panel struct {
	title       string
	unit        string // the ID of a Grafana unit
	query       string
	description string

	// alert is the alert for what the graph shows, or nil if there is none.
	alert *alert
}

// panels lists the dashboard's graphs in display order. Their alerts appear in the same order in
// alerts.yml.
var panels = []panel{
	{
		title:       "Processed events",
		unit:        "ops",
		query:       ratePerSecond(`idempotency_attempts_total{outcome="processed"}`, "subscriber"),
		description: "Events processed successfully per second.",
	},
	{
		title: "Skipped duplicates",
		unit:  "ops",
		query: ratePerSecond(`idempotency_attempts_total{outcome="duplicate"}`, "subscriber, topic"),
		description: "Duplicate events skipped per second. A few are normal. " +
			"A spike usually means a replay, a rebalance or lost acks.",
	},
	{
		title: "Finished events",
		unit:  "short",
		query: finishedEvents,
		description: "Events processed or skipped as duplicates in the last 5 minutes. " +
			"Requires the recording rules in alerts.yml.",
		alert: quietAlert,
	},
	{
		title:       "Paused handlers",
		unit:        "s",
		query:       pausedFor,
		description: "How long each handler has been paused. Requires the recording rules in alerts.yml.",
		alert:       pausedLongAlert,
	},
	{
		title: "Average batch size",
		unit:  "short",
		query: promQL(`sum by ($service, subscriber) (rate(idempotency_batch_size_sum[5m]))
  / sum by ($service, subscriber) (rate(idempotency_batch_size_count[5m]))`),
		description: "Number of events per transaction in batch handlers. " +
			"A value near 1 under load means that batches are failing, " +
			"or that the events have too few distinct ordering keys.",
	},
	{
		// Prometheus 3 normalizes the bucket label "60" to "60.0", so the query matches both.
		title: "Duplicates within a minute",
		unit:  "ops",
		query: ratePerSecond(`idempotency_duplicate_age_seconds_bucket{le=~"60|60.0"}`, "subscriber"),
		description: "Duplicates per second that arrived within a minute of the original. " +
			"This often means that two consumers received the same message after a rebalance.",
	},
	{
		title: "Retries and failures",
		unit:  "ops",
		query: ratePerSecond(`idempotency_attempts_total{outcome=~"retried|returned|parked|failed|refused"}`,
			"subscriber, outcome"),
		description: "Unsuccessful attempts per second, by outcome. " +
			"`retried`: the middleware will try again (an attempt that has been stuck " +
			"for a minute is also counted here). `returned`: the broker will redeliver the event. " +
			"`parked`: the event was set aside in the database. " +
			"`failed` (handler error) and `refused` (invalid message): " +
			"the event normally goes to the dead-letter queue.",
	},
	{
		title: "New dead letters",
		unit:  "short",
		query: deadLetters,
		description: "Events that failed every attempt or were rejected in the last 15 minutes. " +
			"Drops to 0 once the failed events have been processed, " +
			"but a rejected event keeps it above 0 for the full 15 minutes.",
		alert: deadLetterAlert,
	},
	{
		title:       "Final failures",
		unit:        "short",
		query:       growthBySubscriber(finalFailures, "5m"),
		description: "Events that failed for good and ran their `OnFinalFailure` callbacks in the last 5 minutes.",
		alert:       finalFailuresAlert,
	},
	{
		title: "Events waiting for an unavailable service",
		unit:  "short",
		query: promQL(`sum by ($service, subscriber) (idempotency_unavailable_events)`),
		description: "Events held in memory because their handler returned `Unavailable`. " +
			"They're retried until the service that the handler depends on recovers.",
	},
	{
		title: "Parked events",
		unit:  "short",
		query: promQL(`max by ($service, name, waits_for) (idempotency_parked_events)`),
		description: "Events set aside in the database, by what they're waiting for: " +
			"the next automatic retry (`retry`), an unavailable service (`service`), manual action (`person`), " +
			"or an earlier event with the same ordering key (`key`). " +
			"Parked events have been acked, so they don't show up as consumer lag.",
	},
	{
		title:       "Size of parked events",
		unit:        "bytes",
		query:       promQL(`max by ($service, name) (idempotency_parked_bytes)`),
		description: "Total size of the parked events stored in the database.",
	},
	{
		title: "Events parked after a failure",
		unit:  "short",
		query: failedEvents,
		description: "Parked events that are waiting for an automatic retry or manual action. " +
			"Requires the recording rules in alerts.yml.",
		alert: parkedManyAlert,
	},
	{
		title:       "Oldest parked event",
		unit:        "s",
		query:       ageOfOldest("idempotency_oldest_parked_timestamp_seconds", "name"),
		description: "How long the oldest parked event has been waiting.",
		alert:       parkedLongAlert,
	},
	{
		title:       "Parked events that need attention",
		unit:        "short",
		query:       promQL(`max by ($service, name) (idempotency_parked_events{waits_for="person"})`),
		description: "Parked events that won't be retried automatically. Retry or discard them in the web UI or CLI.",
		alert:       parkedStuckAlert,
	},
	{
		title: "Parked events with no running handler",
		unit:  "short",
		query: promQL(`max by ($service, name) ` +
			`(sum without (waits_for) (idempotency_parked_events) * (1 - idempotency_parking_served))`),
		description: "Parked events that no running instance is retrying. " +
			"A brief spike during a deployment is normal.",
		alert: parkedUnservedAlert,
	},
	{
		title: "Parking limit reached",
		unit:  "short",
		query: promQL(`max by ($service, name) (idempotency_parking_full)`),
		description: "1 if a message couldn't be parked in the last minute " +
			"because it was too large or a parking limit was reached.",
		alert: parkingFullAlert,
	},
	{
		title: "Event ID conflicts",
		unit:  "short",
		query: recentIncrease(`idempotency_attempts_total{outcome="conflict"}`, "15m", "subscriber, topic"),
		description: "Messages rejected in the last 15 minutes " +
			"because they reused an event ID with different content.",
		alert: conflictAlert,
	},
	{
		title: "Oldest event in progress",
		unit:  "s",
		query: ageOfOldest("idempotency_oldest_waiting_timestamp_seconds", "subscriber"),
		description: "Time since the oldest unfinished event was received. " +
			"Only includes events that are being retried or whose handler has been running for over a minute.",
		alert: waitingAlert,
	},
	{
		title: "Events returned to the broker",
		unit:  "short",
		query: recentIncrease(`idempotency_attempts_total{outcome="returned"}`, "5m", "subscriber, topic"),
		description: "Events sent back to the broker unprocessed in the last 5 minutes. " +
			"A few are normal when an instance shuts down or a handler is paused.",
		alert: returnedAlert,
	},
	{
		title: "Deadlocks",
		unit:  "ops",
		query: ratePerSecond(`idempotency_deadlocks_total`, "subscriber"),
		description: "Attempts per second that failed with a database deadlock. The middleware retries them. " +
			"If the rate is high, make sure all your handlers update rows in the same order.",
	},
	{
		title: "Oldest unpublished message",
		unit:  "s",
		query: unpublishedAgeQuery,
		description: "Age of the oldest outgoing message that a handler has returned for publishing and " +
			"that is still unpublished. A few seconds is normal.",
		alert: unpublishedAlert,
	},
	{
		title:       "Messages in the outbox",
		unit:        "short",
		query:       promQL(`max by ($service, outbox) (idempotency_outbox_messages)`),
		description: "Messages waiting to be forwarded to the broker.",
	},
	{
		title:       "Oldest message in the outbox",
		unit:        "s",
		query:       outboxAgeQuery,
		description: "How long the oldest message has been waiting to be forwarded. A few seconds is normal.",
		alert:       outboxStuckAlert,
	},
	{
		title:       "Outbox readable",
		unit:        "short",
		query:       outboxReadableQuery,
		description: "1 if the service's database role can read the outbox table, 0 if it can only insert into it.",
		alert:       outboxUnreadableAlert,
	},
	{
		title: "Delayed messages",
		unit:  "short",
		query: promQL(`max by ($service, outbox) (idempotency_delayed_messages)`),
		description: "Messages scheduled to be sent later. A high count doesn't indicate a backlog. " +
			"The count is capped at 10,000.",
	},
	{
		title:       "Next delayed message",
		unit:        "s",
		query:       promQL(`min by ($service, outbox) (idempotency_next_delayed_timestamp_seconds) - time()`),
		description: "Time until the next delayed message is due. A negative value means that the message is overdue.",
	},
	{
		title:       "Overdue delayed messages",
		unit:        "s",
		query:       delayedOverdueQuery,
		description: "How late the most overdue delayed message is, by the database's clock. A few seconds is normal.",
		alert:       delayedOverdueAlert,
	},
	{
		title: "Delayed messages readable",
		unit:  "short",
		query: delayedReadableQuery,
		description: "1 if the service can read the delayed messages table. " +
			"0 usually means that the table is locked or the database role doesn't have `select` on it.",
		alert: delayedUnreadableAlert,
	},
	{
		title:       "Uncertain calls",
		unit:        "short",
		query:       uncertainCallsQuery,
		description: "External calls that have no recorded response, so they may or may not have been executed.",
		alert:       uncertainCallAlert,
	},
	{
		title: "Stored claims",
		unit:  "short",
		query: promQL(`max by ($service, subscriber) (idempotency_claims)`),
		description: "Number of claims (rows that record processed events). " +
			"The count grows for one retention period, then rises and falls with traffic.",
	},
	{
		title:       "Claim cleanup lag",
		unit:        "s",
		query:       overdueClaimsQuery,
		description: "How long the oldest claim has been overdue for deletion.",
		alert:       notPurgedAlert,
	},
	{
		title: "Oldest duplicate (% of retention period)",
		unit:  "percentunit",
		query: duplicateAgeQuery,
		description: "Longest time between an event being processed and a duplicate arriving in the last hour, " +
			"as a percentage of the retention period. " +
			"Times are rounded up to a histogram bucket, so anything over half the period shows as 100%.",
		alert: retentionTooShortAlert,
	},
	{
		title: "Time per phase (95th percentile)",
		unit:  "s",
		query: "histogram_quantile(0.95, " + ratePerSecond("idempotency_phase_seconds_bucket", "le, phase") + ")",
		description: "Time spent claiming the event, running the handler and committing. " +
			"A slow `claim` phase means waiting for a connection or for another delivery of the same event. " +
			"A slow `commit` phase means waiting for the disk or a standby.",
	},
	{
		// The query's range bridges a restart, after which the library has to detect the mistake
		// again.
		title: "Configuration mistakes",
		unit:  "short",
		query: promQL(`max by ($service, mistake) (last_over_time(idempotency_wiring_mistake[15m]))`),
		description: "1 for each configuration mistake that an instance has logged. " +
			"Search the logs for the text in the `mistake` label to find the fix.",
		alert: wiringMistakeAlert,
	},
	{
		title:       "Database reachable",
		unit:        "short",
		query:       databaseUpQuery,
		description: "1 if every instance can read its metrics from the database, 0 if at least one can't.",
		alert:       databaseDownAlert,
	},
}
