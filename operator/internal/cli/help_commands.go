package cli

import (
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/change"
)

// commandHelp is what the CLI prints for "help COMMAND" and "COMMAND --help".
type commandHelp struct {
	// usages replaces the command's lines in [helpText], which leave out optional flags.
	usages []string

	description string
	flags       []string

	// examples are command lines without the program's name.
	examples []string
}

func describeCommand(command string) string {
	help := commandHelps[command]
	sections := []string{
		usageLines(command),
		help.description,
		"Flags:\n  " + strings.Join(help.flags, "\n  "),
		"Example:\n" + commandLines(help.examples),
	}
	return strings.Join(sections, "\n\n") + "\n"
}

// usageLines shows the ways to call a command, which it takes from the left column of [helpText].
func usageLines(command string) string {
	usages := commandHelps[command].usages
	if usages == nil {
		for line := range strings.Lines(helpText) {
			if strings.HasPrefix(line, "  "+command+" ") {
				usage, _, _ := strings.Cut(strings.TrimSpace(line), "  ")
				usages = append(usages, usage)
			}
		}
	}
	return "Usage:\n" + commandLines(usages)
}

func commandLines(lines []string) string {
	const prefix = "  idempotency "
	return prefix + strings.Join(lines, "\n"+prefix)
}

const (
	jsonFlagHelp          = "--json          print the result as JSON"
	yesFlagHelp           = "--yes           don't ask for confirmation"
	tokenFlagHelp         = "--token TOKEN   with --yes, change only the events that were there when the token was printed"
	sinceFlagHelp         = "--since TIME    a past time with a time zone"
	finalFailuresFlagHelp = "--final-failures\n                  only the events whose OnFinalFailure callback has run"
	topicFlagHelp         = "--topic TOPIC   the exact name of the topic"
	saveFlagHelp          = "--save FILE     with --topic, first save the messages to a new file as JSON"
	exactFlagHelp         = "--exact         use FILE as is, without checking its encoding or line endings"
	noPayloadsFlagHelp    = "--no-payloads   hide payloads, metadata, call requests and responses, and errors' details"
)

// commandHelps has an entry for each of the [readCommands] and [change.Actions].
var commandHelps = map[string]commandHelp{
	"status": {
		description: `Show what needs attention, such as failed and parked events, uncertain calls and stuck outboxes,
followed by each handler's recent activity. The command fails only if some of the data can't be
read.`,
		flags:    []string{jsonFlagHelp, noPayloadsFlagHelp},
		examples: []string{"status"},
	},
	"event": {
		description: `Show which handlers have processed an event, along with any errors and manual changes. Given a
call's name and operation key, show the call's request and response. Any other text is searched for
in event IDs, operation keys and errors. With --json, only exact matches are printed.`,
		flags:    []string{jsonFlagHelp, noPayloadsFlagHelp},
		examples: []string{"event order-placed/O-104", "event payment.capture/O-104"},
	},
	"parked": {
		description: `Show a parked event's error and message, and the events waiting behind it. ID is the event ID or the
parked event's number. If other events are waiting, the output includes a token for discard-key.`,
		flags:    []string{jsonFlagHelp, noPayloadsFlagHelp},
		examples: []string{"parked order-placed/O-104"},
	},
	"group": {
		description: `Show a group of events that failed with similar errors. GROUP is a group ID from the status command.
The output includes a token for retry-group, discard-group and dismiss-group. With --json, print
every event in the group, including the messages of parked events, so you can back them up.`,
		flags:    []string{jsonFlagHelp, noPayloadsFlagHelp},
		examples: []string{"group shipping.create-label 3f9a1c2e7b40d685"},
	},
	"export": {
		description: `Print all of a handler's parked events and their messages as JSON, with payloads in base64. Use it
to make a backup before you discard events.`,
		flags:    []string{noPayloadsFlagHelp},
		examples: []string{"export shipping.create-label > parked.json"},
	},
	"changes": {
		usages: []string{"changes SUBSCRIBER [--since TIME] [--final-failures]"},
		description: `List a handler's manual changes and final failures from the audit log, newest first. To list changes
to calls and outbox messages, pass '' as the subscriber ID. The list can be long after a bulk
discard, so use --since to leave out older entries.

With --final-failures, list each event that failed permanently, along with its error and its state:
failed, forgotten (waiting for a redelivery), processed or discarded.`,
		flags: []string{sinceFlagHelp, finalFailuresFlagHelp, jsonFlagHelp},
		examples: []string{
			"changes shipping.create-label",
			"changes shipping.create-label --since 2026-03-01T09:30:00.000Z --final-failures",
		},
	},
	"outbox": {
		description: `Show the first message in an outbox, or the message with the given number. OUTBOX is a name from the
status command. With --json, print the whole message, so you can back it up.`,
		flags:    []string{jsonFlagHelp, noPayloadsFlagHelp},
		examples: []string{"outbox idempotency_outbox 4711"},
	},
	"version": {
		description: `Print the versions of this program, the library and Go.`,
		flags:       []string{jsonFlagHelp},
		examples:    []string{"version"},
	},
	change.PauseName: {
		description: `Pause a handler on every instance that uses WithPause, and wait for it to stop. The handler stays
paused across restarts until you resume it. If the command fails because the handler is still
running, the pause stays in effect.`,
		flags:    []string{yesFlagHelp},
		examples: []string{"pause shipping.create-label"},
	},
	change.ResumeName: {
		description: `Resume a paused handler. Running instances start it within a few seconds.`,
		flags:       []string{yesFlagHelp},
		examples:    []string{"resume shipping.create-label"},
	},
	change.ForgetName: {
		usages: []string{"forget SUBSCRIBER ID", "forget SUBSCRIBER --since TIME [--final-failures]"},
		description: `Delete an event's claim, so the handler processes the event again the next time it's delivered. Undo
the handler's earlier writes first, or they'll be applied twice. The event will run out of order,
after any newer events. Any unpublished messages that the handler returned for it are deleted.

To replay events in order, pause the handler and use --since, which deletes its claims from TIME
onward. Follow the steps in docs/guides/recover.md.

With --final-failures, only the claims of events that failed permanently are deleted, and those
events run out of order. Follow the steps in docs/guides/failures.md.`,
		flags: []string{sinceFlagHelp, finalFailuresFlagHelp, yesFlagHelp},
		examples: []string{
			"forget shipping.create-label order-placed/O-104",
			"forget shipping.create-label --since 2026-03-01T09:30:00.000Z",
			"forget shipping.create-label --since 2026-03-01T09:30:00.000Z --final-failures",
		},
	},
	change.RetryName: {
		description: `Ask a running instance to retry a parked event now. If the retry succeeds, any events waiting behind
it are processed next. ID is the event ID, the parked event's number, or a group ID from the status
command.`,
		flags:    []string{yesFlagHelp},
		examples: []string{"retry shipping.create-label order-placed/O-104"},
	},
	change.RetryGroupName: {
		description: `Ask a running instance to retry a group of parked events now. GROUP is a group ID from the status
command.`,
		flags:    []string{yesFlagHelp, tokenFlagHelp},
		examples: []string{"retry-group shipping.create-label 3f9a1c2e7b40d685"},
	},
	change.RetryAllName: {
		description: `Ask a running instance to retry all of a handler's parked events now. Events with the same ordering
key stay in order. Any event whose handler committed only part of its work is left out, because you
need to fix its data first.`,
		flags:    []string{yesFlagHelp},
		examples: []string{"retry-all shipping.create-label"},
	},
	change.CorrectName: {
		description: `Replace a parked event's payload with the contents of FILE, and retry the event. Only this handler
sees the new payload. ID is the event ID or the parked event's number. To read from standard input,
pass - as FILE and add --yes.`,
		flags:    []string{exactFlagHelp, yesFlagHelp, noPayloadsFlagHelp},
		examples: []string{"correct shipping.create-label order-placed/O-104 fixed.json"},
	},
	change.DiscardParkedName: {
		description: `Delete a parked event without processing it, so the events waiting behind it can continue.
Redeliveries of the event are skipped. ID is the event ID, the parked event's number, or a group ID
from the status command. This can't be undone, so to keep a copy, run export first.`,
		flags:    []string{yesFlagHelp},
		examples: []string{"discard-parked shipping.create-label order-placed/O-104"},
	},
	change.DiscardGroupName: {
		description: `Delete a group of parked events without processing them. GROUP is a group ID from the status
command. This can't be undone, so to keep a copy, run group --json first.`,
		flags:    []string{yesFlagHelp, tokenFlagHelp},
		examples: []string{"discard-group shipping.create-label 3f9a1c2e7b40d685"},
	},
	change.DiscardKeyName: {
		description: `Delete a parked event and every event waiting behind it, without processing them. ID is the event ID
or the parked event's number. This can't be undone, so to keep a copy, run export first.`,
		flags:    []string{yesFlagHelp, tokenFlagHelp},
		examples: []string{"discard-key shipping.create-label order-placed/O-104"},
	},
	change.SkipName: {
		description: `Skip an event that keeps failing, or that crashes or hangs your service. Its future deliveries are
acked without running the handler. If a hung handler has the event locked, the command waits for you
to restart that instance. To process the event later, run forget and resend it.`,
		flags:    []string{yesFlagHelp},
		examples: []string{"skip shipping.create-label order-placed/O-104"},
	},
	change.DismissName: {
		description: `Remove an event from the list of failed events. This doesn't process the event or affect its message
at the broker. ID is the event ID, or a group ID from the status command.`,
		flags:    []string{yesFlagHelp},
		examples: []string{"dismiss shipping.create-label order-placed/O-104"},
	},
	change.DismissGroupName: {
		description: `Remove a group from the list of failed events. This doesn't process the events or affect their
messages at the broker. GROUP is a group ID from the status command.`,
		flags:    []string{yesFlagHelp, tokenFlagHelp},
		examples: []string{"dismiss-group shipping.create-label 3f9a1c2e7b40d685"},
	},
	change.ExecutedName: {
		description: `Mark an uncertain call as executed, once you've confirmed with the provider that it went through.
NAME and KEY are the call's name and operation key, and ANSWER is the response that the handler
should receive, as JSON. Afterward, retry or replay the events that are waiting for the call.`,
		flags:    []string{yesFlagHelp, noPayloadsFlagHelp},
		examples: []string{`executed payment.capture O-104 '{"id":"ch_1"}'`},
	},
	change.NotExecutedName: {
		description: `Mark an uncertain call as not executed, so it can be made again. Check with the provider first,
because if the call did go through, it will be executed twice. NAME and KEY are the call's name and
operation key. Afterward, retry or replay the events that are waiting for the call.`,
		flags:    []string{yesFlagHelp, noPayloadsFlagHelp},
		examples: []string{"not-executed payment.capture O-104"},
	},
	change.DiscardUnpublishedName: {
		description: `Delete the unpublished messages that a handler returned for an event. The event still counts as
processed. This can't be undone. To discard a parked event, use discard-parked instead.`,
		flags:    []string{yesFlagHelp},
		examples: []string{"discard shipping.create-label order-placed/O-104"},
	},
	change.DiscardOutboxName: {
		usages: []string{"discard-outbox OUTBOX NUMBER", "discard-outbox OUTBOX --topic TOPIC [--save FILE]"},
		description: `Delete a message that's blocking an outbox, or all of a topic's waiting and delayed messages. The
status command shows the outbox's name and the blocked message's number. This can't be undone, so to
keep a copy, run outbox OUTBOX NUMBER --json first, or use --save with --topic.`,
		flags: []string{topicFlagHelp, saveFlagHelp, yesFlagHelp},
		examples: []string{
			"discard-outbox idempotency_outbox 4711",
			"discard-outbox idempotency_outbox --topic labels --save discarded.json",
		},
	},
}
