package main

// This file defines the alerts about parked events.

const correctPayloadStep = "If the payload is malformed, see [Correct a malformed event](guides/correct.md)."

var parkedManyAlert = &alert{
	name:       "IdempotencyParkedMany",
	expr:       hasParkedMany,
	pendingFor: "1m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: many events are failing in handler {{ $labels.name }} and have been parked",
	problem: "At least five events failed within 15 minutes, " +
		"and the handler has parked more than 10% of its recent events (set them aside in the database).",
	impact: "The parked events are delayed, but not lost.",
	steps: []string{
		"Find the error with `idempotency status`. If a deployment caused it, roll back. " +
			"If a dependency is down, get it running again.",
		"Run `idempotency retry-all SUBSCRIBER`, replacing SUBSCRIBER with this alert's `name` label.",
		correctPayloadStep,
	},
}

var parkedLongAlert = &alert{
	name:       "IdempotencyParkedLong",
	condition:  promQL("> 1800\nunless on ($service, name) " + withNameLabel(wasPaused("30m"))),
	pendingFor: fireImmediately,
	severity:   severityWarning,

	summary: "{{ $labels.job }}: handler {{ $labels.name }} has an event that has been parked " +
		"for {{ $value | humanizeDuration }}",
	problem: "An event has been parked (set aside in the database, unprocessed) for more than 30 minutes.",
	impact:  "The event is delayed, along with any later events that have the same ordering key.",
	steps: []string{
		"Find the error with `idempotency status`, fix the cause and retry the event.",
		correctPayloadStep,
	},
}

var parkedStuckAlert = &alert{
	name:       "IdempotencyParkedStuck",
	condition:  "> 0",
	pendingFor: fireImmediately,
	severity:   severityCritical,

	summary: "{{ $labels.job }}: handler {{ $labels.name }} has parked events " +
		"that won't be retried automatically ({{ $value }} in total)",
	problem: "An event has run out of retries or failed with a permanent error. " +
		"It's parked (set aside in the database) and won't be retried automatically.",
	impact: "The event will remain parked until you retry or discard it, " +
		"and it usually blocks later events with the same ordering key.",
	steps: []string{
		"Find the error with `idempotency status`, fix the cause and retry the event. " +
			"Discard the event only if you're sure it isn't needed.",
		correctPayloadStep,
	},
}

var parkedUnservedAlert = &alert{
	name:       "IdempotencyParkedUnserved",
	condition:  "> 0",
	pendingFor: "15m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: handler {{ $labels.name }} has parked events " +
		"that no instance is retrying ({{ $value }} in total)",
	problem: "The handler has parked events (set aside in the database for a retry), " +
		"but no instance has run the handler with parking enabled for 15 minutes.",
	impact: "Nothing is retrying the parked events, and later events may be processed ahead of them.",
	steps: []string{
		"Start the handler with parking enabled, using the subscriber ID in this alert's `name` label. " +
			"If you've renamed the handler, see [Rename a handler](guides/handlers.md#rename-a-handler).",
		"If you no longer need the events, discard them in the library's web UI.",
	},
}

var parkingFullAlert = &alert{
	name:       "IdempotencyParkingFull",
	condition:  "> 0",
	pendingFor: "5m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: handler {{ $labels.name }} is blocked by a message that exceeds a parking limit",
	problem: "For 5 minutes, the handler has been unable to park a message (set it aside in the database for a retry), " +
		"because the message is too large or a parking limit has been reached.",
	impact: "The message is being held unacked, and is blocking the messages behind it at the broker.",
	steps: []string{
		"To free up space, find the error with the most parked events in the library's web UI, " +
			"fix its cause and retry that group.",
		"If that isn't enough, check the logs to see which limit was reached, " +
			"and raise `parking.WithLimit` or `parking.WithKeyLimit`. " +
			"On MySQL, a single message is also limited to half of `max_allowed_packet`.",
	},
}
