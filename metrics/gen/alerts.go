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

	// steps tell whoever is on call what to do. They can contain Markdown links to the manual.
	steps []string
}

var quietAlert = &alert{
	name:       "IdempotencyQuiet",
	expr:       isQuiet,
	pendingFor: "2m",
	severity:   severityWarning,

	summary: "{{ $labels.job }}: {{ $labels.subscriber }} was busy, and has stopped finishing events",
	problem: "The handler has finished no event for 12 minutes, after about an hour of steady traffic.",
	impact:  "Unless the producer is idle, events wait. The alert ends with the next finished event, or after a day.",
	steps: []string{
		"Check the broker's lag. If events wait, check that the service runs, " +
			"and search its log for errors of the broker and for `messages wait for`.",
		"If none wait, check the producer and the handler's topic. " +
			"After a rename, see [Rename a handler](guides/handlers.md#rename-a-handler).",
		"If it is normal that no events arrive, " +
			"see [Exempt a handler that stops at night](#exempt-a-handler-that-stops-at-night).",
	},
}

var pausedLongAlert = &alert{
	name:       "IdempotencyPausedLong",
	condition:  "> 3600",
	pendingFor: fireImmediately,
	severity:   severityWarning,

	summary: "{{ $labels.job }}: {{ $labels.subscriber }} has been paused for {{ $value | humanizeDuration }}",
	problem: "The handler has been paused for more than an hour.",
	impact: "Its new and parked events wait. " +
		"After a restart, so do its returned messages that are not yet published. " +
		"The broker may delete events that wait too long.",
	steps: []string{
		"Find out who paused it with `idempotency changes SUBSCRIBER`, and ask whether the repair is finished.",
		"If it is, run `idempotency resume SUBSCRIBER`.",
	},
}

var deadLetterAlert = &alert{
	name:       "IdempotencyDeadLetter",
	condition:  "> 0",
	pendingFor: "2m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: {{ $labels.subscriber }} failed to process an event from topic {{ $labels.topic }}",
	problem: "An event has failed on all its attempts, or has no valid event ID.",
	impact:  "The event is in the dead-letter queue. If you have none, the broker keeps redelivering it.",
	steps: []string{
		"Find the error on the operator page, and fix its cause.",
		"Follow [Replay dead letters](guides/errors.md#replay-dead-letters). " +
			"The alert ends after 15 minutes, even if the message is still there.",
	},
}

var conflictAlert = &alert{
	name:       "IdempotencyConflict",
	condition:  "> 0",
	pendingFor: fireImmediately,
	severity:   severityWarning,

	summary: "{{ $labels.job }}: {{ $labels.subscriber }} refused an event from topic {{ $labels.topic }}, " +
		"because another event has the same event ID",
	problem: "A message has the event ID of a processed event, but other content.",
	impact:  "The second message has had no effect, and is parked or in the dead-letter queue.",
	steps: []string{
		"If it corrects the first, do not give it a new event ID, because handlers would run twice. " +
			"If the first is still parked, see [Correct a malformed event](guides/correct.md).",
		"If it is a separate event, fix the producer. " +
			"Publish it with a new event ID only if no handler has processed it.",
		"If it is the same event, pass the fields that change to `WithIgnoredFields`.",
	},
}

var waitingAlert = &alert{
	name:       "IdempotencyWaiting",
	condition:  "> 300",
	pendingFor: fireImmediately,
	severity:   severityCritical,

	summary: "{{ $labels.job }}: {{ $labels.subscriber }} has been working on one event " +
		"for {{ $value | humanizeDuration }}",
	problem: "For more than 5 minutes, one event has been held, or its handler has been running.",
	impact:  "This event is late, and it often blocks the events behind it.",
	steps: []string{
		"Search the log for `messages wait for`, and look that line up in [Log lines](troubleshooting.md#log-lines). " +
			"A restart alone ends this alert only for 5 minutes.",
		"If the handler is meant to take so long, raise the limit of this alert.",
	},
}

var returnedAlert = &alert{
	name:       "IdempotencyReturned",
	condition:  "> 0\nunless ignoring (topic) " + pausedFor,
	pendingFor: "15m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: events from topic {{ $labels.topic }} go back to the broker " +
		"before {{ $labels.subscriber }} has processed them",
	problem: "For 15 minutes, events have kept going back to the broker unprocessed.",
	impact:  "These events make no progress, but are not lost.",
	steps: []string{
		"Search the log for `messages wait for` and `goes back to the broker`, which name the cause.",
		"If the log has `handler takes longer than the broker waits`, raise the setting that the line names.",
	},
}

var wiringMistakeAlert = &alert{
	name:       "IdempotencyWiringMistake",
	condition:  "> 0",
	pendingFor: fireImmediately,
	severity:   severityWarning,

	summary: "{{ $labels.job }}: {{ $labels.mistake }}",
	problem: "The library has logged a mistake in the setup of the service.",
	impact:  "An event may take effect twice, out of order or not at all.",
	steps: []string{
		"Search the log for the text in the label `mistake`, from the start of the instance. " +
			"Deploy the fix that it names. The alert ends 15 minutes later.",
		"If the setup is intended, see [Unprotected writes](troubleshooting.md#unprotected-writes), " +
			"or silence the alert for that `mistake`.",
	},
}
