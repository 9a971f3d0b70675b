package main

const (
	severityCritical = "critical"
	severityWarning  = "warning"
)

// fireImmediately is the pendingFor of an alert that fires as soon as its expression matches.
const fireImmediately = "0m"

// alert is a Prometheus alerting rule. It's only generated if one of the [panels] refers to it.
//
// If you change an alert's thresholds or steps, update its runbook in alerts.md.tmpl too.
type alert struct {
	name string

	// condition is appended to the panel's query to form the alert's expression.
	condition string

	// expr is the whole expression. Set it instead of condition if the expression doesn't start
	// with the panel's query.
	expr string

	// pendingFor is how long the expression must match before the alert fires.
	pendingFor string

	// severity is severityCritical or severityWarning.
	severity string

	// summary is the notification's headline. It should name the service and any other labels that
	// the alert has.
	summary string

	// problem says what happened.
	problem string

	// impact says what's affected, and how badly.
	impact string

	// steps tell whoever is on call what to do. They can contain Markdown links to the manual, with
	// paths relative to docs/.
	steps []string
}

var quietAlert = &alert{
	name:       "IdempotencyQuiet",
	expr:       isQuiet,
	pendingFor: "2m",
	severity:   severityWarning,

	summary: "{{ $labels.job }}: handler {{ $labels.subscriber }} has stopped processing events",
	problem: "The handler had steady traffic for about an hour, but hasn't finished an event in 12 minutes.",
	impact: "Unless the producer is idle, events are piling up at the broker. " +
		"The alert clears when the handler finishes an event, or after a day.",
	steps: []string{
		"Check the consumer lag at the broker. If there's a backlog, make sure the service is running, " +
			"and search its logs for broker errors and `messages wait for`.",
		"If there's no backlog, check that the producer is still publishing to the handler's topic. " +
			"If you've just renamed the handler, see [Rename a handler](guides/handlers.md#rename-a-handler).",
		"If the handler is normally idle at this time, " +
			"see [Exempt a handler that stops at night](alerts.md#exempt-a-handler-that-stops-at-night).",
	},
}

var pausedLongAlert = &alert{
	name:       "IdempotencyPausedLong",
	condition:  "> 3600",
	pendingFor: fireImmediately,
	severity:   severityWarning,

	summary: "{{ $labels.job }}: handler {{ $labels.subscriber }} has been paused " +
		"for {{ $value | humanizeDuration }}",
	problem: "The handler has been paused for more than an hour.",
	impact: "The handler isn't processing new events or retrying parked ones, " +
		"and the broker may delete events that wait too long. " +
		"Any outgoing messages that the handler left unpublished before a restart won't be sent until it resumes.",
	steps: []string{
		"Run `idempotency changes SUBSCRIBER` to see who paused the handler, and ask whether they've finished. " +
			"Replace SUBSCRIBER with this alert's `subscriber` label.",
		"If they have, run `idempotency resume SUBSCRIBER`.",
	},
}

var deadLetterAlert = &alert{
	name:       "IdempotencyDeadLetter",
	condition:  "> 0",
	pendingFor: "2m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: handler {{ $labels.subscriber }} failed to process an event " +
		"from topic {{ $labels.topic }}",
	problem: "An event failed every attempt or was rejected, for example because it has no valid event ID.",
	impact:  "The event is in your dead-letter queue. If you don't have one, the broker keeps redelivering the event.",
	steps: []string{
		"Find the error with `idempotency status` and fix the cause. If the event is blocking its queue, " +
			"see [A queue or partition is blocked](troubleshooting.md#a-queue-or-partition-is-blocked).",
		"Replay the event as described in [Replay dead letters](guides/operate.md#replay-dead-letters). " +
			"The alert clears on its own after 15 minutes, even if the event is still in the dead-letter queue.",
	},
}

var finalFailuresAlert = &alert{
	name:       "IdempotencyFinalFailures",
	expr:       hasFlood,
	pendingFor: "1m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: many events have failed for good in handler {{ $labels.subscriber }}",
	problem: "More than 10% of the handler's recent events have failed for good and run their OnFinalFailure callbacks.",
	impact: "These events won't be retried, and their payloads aren't kept. " +
		"Your callbacks may have canceled good orders. The alert clears on its own within an hour of the last failure.",
	steps: []string{
		"Run `idempotency status` or open the library's web UI to find the error. " +
			"If a deployment caused it, roll back now, because more events are failing in the meantime.",
		"Have the failed events processed again as described in " +
			"[Recover from a flood of final failures](guides/failures.md#recover-from-a-flood-of-final-failures).",
	},
}

var conflictAlert = &alert{
	name:       "IdempotencyConflict",
	condition:  "> 0",
	pendingFor: fireImmediately,
	severity:   severityWarning,

	summary: "{{ $labels.job }}: handler {{ $labels.subscriber }} rejected a message from topic {{ $labels.topic }} " +
		"that reuses an event ID with different content",
	problem: "A message has the same event ID as an event that was already processed, but its content is different.",
	impact: "The new message wasn't processed. It's parked (set aside in the database) or in your dead-letter queue. " +
		"If you have neither parking nor a dead-letter queue, the broker keeps redelivering it.",
	steps: []string{
		"If the message is a correction to the earlier event, don't resend it with a new ID, " +
			"because handlers that processed the original would run twice. " +
			"If the original is still parked, see [Correct a malformed event](guides/correct.md).",
		"If it's a different event, fix the producer so that it stops reusing IDs. " +
			"Republish the message with a new ID only if none of your other handlers processed it, " +
			"or they'll process it twice.",
		"If it's the same event with a field that changes on every send, such as a timestamp, " +
			"pass that field to `WithIgnoredFields`.",
	},
}

var waitingAlert = &alert{
	name:       "IdempotencyWaiting",
	condition:  "> 300",
	pendingFor: fireImmediately,
	severity:   severityCritical,

	summary: "{{ $labels.job }}: handler {{ $labels.subscriber }} has been working on the same event " +
		"for {{ $value | humanizeDuration }}",
	problem: "An event has been in progress for more than 5 minutes. " +
		"Either it's being held (kept unacked and retried), usually because of an outage, " +
		"or its handler is still running.",
	impact: "The event is delayed, and may be blocking the events behind it.",
	steps: []string{
		"Search the logs for `messages wait for`, " +
			"and look up the line you find in [Waiting messages](troubleshooting.md#waiting-messages). " +
			"If you restart without fixing the cause, the alert will fire again 5 minutes later.",
		"If the handler is expected to take this long, raise the alert's threshold.",
	},
}

var returnedAlert = &alert{
	name:       "IdempotencyReturned",
	condition:  "> 0\nunless ignoring (topic) " + pausedFor,
	pendingFor: "15m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: handler {{ $labels.subscriber }} keeps sending events " +
		"from topic {{ $labels.topic }} back to the broker unprocessed",
	problem: "For the last 15 minutes, the handler's events have been going back to the broker unprocessed.",
	impact:  "The events aren't lost, but they aren't making progress.",
	steps: []string{
		"Search the logs for `messages wait for` and `goes back to the broker` to find the cause.",
		"If you see `handler takes longer than the broker waits`, raise the timeout mentioned in that line.",
	},
}

var wiringMistakeAlert = &alert{
	name:       "IdempotencyWiringMistake",
	condition:  "> 0",
	pendingFor: fireImmediately,
	severity:   severityWarning,

	summary: "{{ $labels.job }}: configuration mistake detected: {{ $labels.mistake }}",
	problem: "The idempotency library has detected a mistake in how the service is configured or how it uses the library.",
	impact:  "Events could be lost, reordered or applied twice.",
	steps: []string{
		"Search the logs for the text in this alert's `mistake` label. " +
			"It may have been logged only once, so search all the way back to when the instance started.",
		"Deploy the fix that the log line suggests. The alert clears 15 minutes later.",
		"If the configuration is intentional, silence the alert for that `mistake` label. " +
			"For deliberate writes outside the event's transaction, " +
			"see [Unprotected writes](troubleshooting.md#unprotected-writes).",
	},
}
