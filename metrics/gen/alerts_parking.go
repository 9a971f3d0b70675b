package main

// This file defines the alerts about parked events.

const correctPayloadStep = "If the payload is wrong, follow [Correct a malformed event](guides/correct.md)."

var parkedManyAlert = &alert{
	name:       "IdempotencyParkedMany",
	expr:       hasParkedMany,
	pendingFor: "1m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: {{ $labels.name }} has failed on many events and parked them",
	problem: "At least five events have failed, and the handler has lately parked more than a tenth of its events.",
	impact:  "These events are late, but not lost.",
	steps: []string{
		"Find the error on the operator page. If a deployment caused it, roll back. " +
			"If another service is down, repair it.",
		"Run `idempotency retry-all SUBSCRIBER`.",
		correctPayloadStep,
	},
}

var parkedLongAlert = &alert{
	name:       "IdempotencyParkedLong",
	condition:  promQL("> 1800\nunless on ($service, name) " + withNameLabel(wasPaused("30m"))),
	pendingFor: fireImmediately,
	severity:   severityWarning,

	summary: "{{ $labels.job }}: an event of {{ $labels.name }} has been parked for {{ $value | humanizeDuration }}",
	problem: "An event has been parked for more than 30 minutes.",
	impact:  "This event is late, and so are later events with the same ordering key.",
	steps: []string{
		"Find the error on the operator page, fix its cause, and retry the event.",
		correctPayloadStep,
	},
}

var parkedStuckAlert = &alert{
	name:       "IdempotencyParkedStuck",
	condition:  "> 0",
	pendingFor: fireImmediately,
	severity:   severityCritical,

	summary: "{{ $labels.job }}: parked events of {{ $labels.name }} that wait for a person: {{ $value }}",
	problem: "A parked event will not be retried, because it has used up its retries or its error is permanent.",
	impact:  "The event waits for you, and later events with the same ordering key usually wait behind it.",
	steps: []string{
		"Find the error on the operator page, fix its cause, and retry the event. Discard it only if nobody needs it.",
		correctPayloadStep,
	},
}

var parkedUnservedAlert = &alert{
	name:       "IdempotencyParkedUnserved",
	condition:  "> 0",
	pendingFor: "15m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: parked events of {{ $labels.name }} that no subscriber retries: {{ $value }}",
	problem: "Events are parked under a subscriber ID that no instance has used for 15 minutes.",
	impact:  "Nobody retries these events, and later ones may overtake them.",
	steps: []string{
		"Start the handler with parking and with that subscriber ID. " +
			"After a rename, see [Rename a handler](guides/handlers.md#rename-a-handler).",
		"If nobody needs the events, discard them on the operator page.",
	},
}

var parkingFullAlert = &alert{
	name:       "IdempotencyParkingFull",
	condition:  "> 0",
	pendingFor: "5m",
	severity:   severityCritical,

	summary: "{{ $labels.job }}: {{ $labels.name }} holds messages, because it cannot park any more",
	problem: "For 5 minutes, a message could not be parked, because it is too large or a limit is reached.",
	impact:  "The message is held, and blocks those behind it at the broker.",
	steps: []string{
		"To make room, fix the cause of the largest group on the operator page, and retry that group.",
		"If that is not enough, raise `parking.WithLimit` or `parking.WithKeyLimit`, as the log says.",
	},
}
