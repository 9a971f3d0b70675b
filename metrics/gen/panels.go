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
		description: "Events whose handler succeeded, per second.",
	},
	{
		title:       "Skipped duplicates",
		unit:        "ops",
		query:       ratePerSecond(`idempotency_attempts_total{outcome="duplicate"}`, "subscriber, topic"),
		description: "A few are normal. Many come from a replay, a rebalance or lost acks.",
	},
	{
		title: "Finished events",
		unit:  "short",
		query: finishedEvents,
		description: "Events that were processed or skipped as duplicates in the last 5 minutes. " +
			"This graph needs the recording rules of alerts.yml.",
		alert: quietAlert,
	},
	{
		title:       "Paused handlers",
		unit:        "s",
		query:       pausedFor,
		description: "How long each handler has been paused. This graph needs the recording rules of alerts.yml.",
		alert:       pausedLongAlert,
	},
	{
		title: "Size of batches",
		unit:  "short",
		query: promQL(`sum by ($service, subscriber) (rate(idempotency_batch_size_sum[5m]))
  / sum by ($service, subscriber) (rate(idempotency_batch_size_count[5m]))`),
		description: "How many events share a transaction in a batch handler. " +
			"If that is near 1 under load, batches fail or events have few ordering keys.",
	},
	{
		// Prometheus 3 normalizes the bucket label "60" to "60.0", so the query matches both.
		title: "Duplicates within a minute",
		unit:  "ops",
		query: ratePerSecond(`idempotency_duplicate_age_seconds_bucket{le=~"60|60.0"}`, "subscriber"),
		description: "Duplicates that arrive within a minute of the first delivery. " +
			"Often, two consumers get the same message after a rebalance.",
	},
	{
		title: "Retries and failures",
		unit:  "ops",
		query: ratePerSecond(`idempotency_attempts_total{outcome=~"retried|returned|parked|failed|refused"}`,
			"subscriber, outcome"),
		description: "After `retried`, the middleware tries again, or the event has waited for a minute. " +
			"The broker redelivers after `returned`. The dead-letter queue gets `failed` and `refused`.",
	},
	{
		title: "New dead letters",
		unit:  "short",
		query: deadLetters,
		description: "Events that failed on all their attempts in the last 15 minutes. " +
			"The graph drops to 0 if all of them have been processed since.",
		alert: deadLetterAlert,
	},
	{
		title: "Events held for another service",
		unit:  "short",
		query: promQL(`sum by ($service, subscriber) (idempotency_unavailable_events)`),
		description: "Events that are held in memory because their handler returned `Unavailable`. " +
			"They are retried until the other service is back.",
	},
	{
		title: "Parked events",
		unit:  "short",
		query: promQL(`max by ($service, name, waits_for) (idempotency_parked_events)`),
		description: "Each waits for its next `retry`, another `service`, a `person`, " +
			"or an earlier event with the same ordering `key`. The broker shows no lag for them.",
	},
	{
		title:       "Size of parked events",
		unit:        "bytes",
		query:       promQL(`max by ($service, name) (idempotency_parked_bytes)`),
		description: "The size of the messages that the database keeps for a retry.",
	},
	{
		title: "Parked events that failed",
		unit:  "short",
		query: failedEvents,
		description: "Parked events that wait for a retry or a person. " +
			"This graph needs the recording rules of alerts.yml.",
		alert: parkedManyAlert,
	},
	{
		title:       "Oldest parked event",
		unit:        "s",
		query:       ageOfOldest("idempotency_oldest_parked_timestamp_seconds", "name"),
		description: "How long the oldest event has been parked.",
		alert:       parkedLongAlert,
	},
	{
		title:       "Parked events that wait for a person",
		unit:        "short",
		query:       promQL(`max by ($service, name) (idempotency_parked_events{waits_for="person"})`),
		description: "Events that are not retried until somebody asks for it.",
		alert:       parkedStuckAlert,
	},
	{
		title: "Parked events without a subscriber",
		unit:  "short",
		query: promQL(`max by ($service, name) ` +
			`(sum without (waits_for) (idempotency_parked_events) * (1 - idempotency_parking_served))`),
		description: "Events that no running instance retries. Some are normal during a deployment.",
		alert:       parkedUnservedAlert,
	},
	{
		title:       "Parking is full",
		unit:        "short",
		query:       promQL(`max by ($service, name) (idempotency_parking_full)`),
		description: "1 if a limit keeps messages from being parked.",
		alert:       parkingFullAlert,
	},
	{
		title: "Same event ID, different content",
		unit:  "short",
		query: recentIncrease(`idempotency_attempts_total{outcome="conflict"}`, "15m", "subscriber, topic"),
		description: "Conflicts in the last 15 minutes. " +
			"A conflict is a message that reuses an event ID with other content.",
		alert: conflictAlert,
	},
	{
		title:       "Oldest event in progress",
		unit:        "s",
		query:       ageOfOldest("idempotency_oldest_waiting_timestamp_seconds", "subscriber"),
		description: "How long an instance has had an event that it retries, or whose handler has run for a minute.",
		alert:       waitingAlert,
	},
	{
		title:       "Events that go back to the broker",
		unit:        "short",
		query:       recentIncrease(`idempotency_attempts_total{outcome="returned"}`, "5m", "subscriber, topic"),
		description: "Some are normal when an instance stops or a handler is paused.",
		alert:       returnedAlert,
	},
	{
		title: "Deadlocks",
		unit:  "ops",
		query: ratePerSecond(`idempotency_deadlocks_total`, "subscriber"),
		description: "Attempts that the database ended and the middleware repeats. " +
			"If there are many, let handlers change rows in the same order.",
	},
	{
		title:       "Oldest unpublished message",
		unit:        "s",
		query:       unpublishedAgeQuery,
		description: "How long messages that a handler returned have been stored. A few seconds are normal.",
		alert:       unpublishedAlert,
	},
	{
		title:       "Messages in the outbox",
		unit:        "short",
		query:       promQL(`max by ($service, outbox) (idempotency_outbox_messages)`),
		description: "Messages that the broker has not taken yet.",
	},
	{
		title:       "Oldest message in the outbox",
		unit:        "s",
		query:       outboxAgeQuery,
		description: "How long the oldest message has waited. A few seconds are normal.",
		alert:       outboxStuckAlert,
	},
	{
		title:       "Outbox is readable",
		unit:        "short",
		query:       outboxReadableQuery,
		description: "0 if the database role may insert into an outbox, but not read it.",
		alert:       outboxUnreadableAlert,
	},
	{
		title:       "Delayed messages",
		unit:        "short",
		query:       promQL(`max by ($service, outbox) (idempotency_delayed_messages)`),
		description: "Messages that wait for their due time. They aren't a backlog. Counting stops at 10,000.",
	},
	{
		title:       "Next delayed message",
		unit:        "s",
		query:       promQL(`min by ($service, outbox) (idempotency_next_delayed_timestamp_seconds) - time()`),
		description: "How long until the next delayed message is due. It's negative once the message is late.",
	},
	{
		title:       "Overdue delayed messages",
		unit:        "s",
		query:       delayedOverdueQuery,
		description: "How late the next delayed message is, by the database's clock. A few seconds are normal.",
		alert:       delayedOverdueAlert,
	},
	{
		title:       "Delayed messages are readable",
		unit:        "short",
		query:       delayedReadableQuery,
		description: "0 if the table of delayed messages is locked, or the database role may not read it.",
		alert:       delayedUnreadableAlert,
	},
	{
		title:       "Uncertain calls",
		unit:        "short",
		query:       uncertainCallsQuery,
		description: "Calls to other services that got no answer, and so may have been executed.",
		alert:       uncertainCallAlert,
	},
	{
		title:       "Stored claims",
		unit:        "short",
		query:       promQL(`max by ($service, subscriber) (idempotency_claims)`),
		description: "The number grows until the retention has passed. Then it follows the traffic.",
	},
	{
		title:       "Overdue claims",
		unit:        "s",
		query:       overdueClaimsQuery,
		description: "How much older the oldest claim is than the retention.",
		alert:       notPurgedAlert,
	},
	{
		title: "Oldest duplicate, compared with the retention",
		unit:  "percentunit",
		query: duplicateAgeQuery,
		description: "The age of the oldest duplicate of the last hour. " +
			"The graph has steps, and 100 % means more than half of the retention.",
		alert: retentionTooShortAlert,
	},
	{
		title: "Time per phase (95th percentile)",
		unit:  "s",
		query: "histogram_quantile(0.95, " + ratePerSecond("idempotency_phase_seconds_bucket", "le, phase") + ")",
		description: "A slow claim waits for a connection or for another delivery of the event. " +
			"A slow commit waits for the disk or a standby.",
	},
	{
		// The query's range bridges a restart, after which the library has to detect the mistake
		// again.
		title:       "Mistakes in the wiring",
		unit:        "short",
		query:       promQL(`max by ($service, mistake) (last_over_time(idempotency_wiring_mistake[15m]))`),
		description: "1 for each mistake in the setup of the service that an instance has logged.",
		alert:       wiringMistakeAlert,
	},
	{
		title:       "Database answers",
		unit:        "short",
		query:       databaseUpQuery,
		description: "1 if the metrics can read the database.",
		alert:       databaseDownAlert,
	},
}
