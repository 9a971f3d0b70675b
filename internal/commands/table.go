package commands

import "context"

// Operator implements the commands that work on a store.
type Operator interface {
	Status(ctx context.Context) error
	Event(ctx context.Context) error
	Parked(ctx context.Context) error
	Group(ctx context.Context) error
	Export(ctx context.Context) error
	Changes(ctx context.Context) error
	FinalFailures(ctx context.Context) error
	Outbox(ctx context.Context) error

	// Change runs the action that has the command's name.
	Change(ctx context.Context) error
	Pause(ctx context.Context) error
	Correct(ctx context.Context) error
	ForgetSince(ctx context.Context) error
	ForgetFinalFailures(ctx context.Context) error
	PurgeCalls(ctx context.Context) error
	RepairTopic(ctx context.Context) error
	DiscardTopic(ctx context.Context) error
}

// Setup implements the commands that only the standalone CLI offers.
type Setup interface {
	Migrate(ctx context.Context) error
	WriteMigrations(ctx context.Context) error
}

// command is one way to call a command. Several can have the same name.
type command struct {
	// usage has the name, the arguments and then any required flags. An argument in brackets is
	// optional.
	usage string

	// flags lists the optional flags. See also [command.commonFlags].
	flags string

	// summary appears in the list of commands, and details and example in the command's own help.
	summary string
	details string
	example string

	// Exactly one of these is set.
	Run      func(Operator, context.Context) error
	RunSetup func(Setup, context.Context) error
	text     func(Flags) string
}

// section is a heading in the list of commands.
type section struct {
	title    string
	commands []command
}

// program is the commands that the standalone or the embedded CLI offers.
type program []section

// embedded leaves out the [Setup] commands.
var embedded = table[:len(table)-1]

// table has every command, in the order of the help.
var table = program{
	{title: "Inspect", commands: []command{
		{
			usage: "status", flags: "--json --no-payloads", Run: Operator.Status,
			summary: "show what needs attention and each handler's recent activity",
			details: `Show what needs attention, such as failed and parked events, uncertain calls and stuck outboxes,
followed by each handler's recent activity. The command fails only if some of the data can't be
read.`,
			example: "status",
		},
		{
			usage: "event ID", flags: "--json --no-payloads", Run: Operator.Event,
			summary: "show which handlers processed an event, and any manual changes to it",
			details: `Show which handlers have processed an event, along with any errors and manual changes. Given a
call's name and operation key, show the call's request and response. Any other text is searched for
in event IDs, operation keys and errors. With --json, only exact matches are printed.`,
			example: "event order-placed/O-104",
		},
		{
			usage: "event NAME/KEY", flags: "--json --no-payloads", Run: Operator.Event,
			summary: "show a call's request and response",
			example: "event payment.capture/O-104",
		},
		{
			usage: "event TEXT", flags: "--json --no-payloads", Run: Operator.Event,
			summary: "search event IDs, operation keys and errors for TEXT",
		},
		{
			usage: "parked ID", flags: "--json --no-payloads", Run: Operator.Parked,
			summary: "show a parked event (by ID or number) and the events waiting behind it",
			details: `Show a parked event's error and message, and the events waiting behind it. ID is the event ID or the
parked event's number. If other events are waiting, the output includes a token for discard-key.`,
			example: "parked order-placed/O-104",
		},
		{
			usage: "group SUBSCRIBER GROUP", flags: "--json --no-payloads", Run: Operator.Group,
			summary: "show a group listed by status; --json prints all its events and their messages",
			details: `Show a group of events that failed with similar errors. GROUP is a group ID from the status command.
The output includes a token for retry-group, discard-group and dismiss-group. With --json, print
every event in the group, including the messages of parked events, so you can back them up.`,
			example: "group shipping.create-label 3f9a1c2e7b40d685",
		},
		{
			usage: "export SUBSCRIBER", flags: "--json --no-payloads", Run: Operator.Export,
			summary: "print all of a handler's parked events and their messages as JSON",
			details: `Print all of a handler's parked events and their messages as JSON, with payloads in base64. Use it
to make a backup before you discard events.`,
			example: "export shipping.create-label > parked.json",
		},
		{
			usage: "changes SUBSCRIBER", flags: "--since --json", Run: Operator.Changes,
			summary: "list a handler's manual changes and final failures, with their event IDs",
			details: `List a handler's manual changes and final failures from the audit log, newest first. To list changes
to calls and outbox messages, pass '' as the subscriber ID. The list can be long after a bulk
discard, so use --since to leave out older entries.`,
			example: "changes shipping.create-label",
		},
		{
			usage: "changes SUBSCRIBER --final-failures", flags: "--since --json", Run: Operator.FinalFailures,
			summary: "list the events that failed permanently, and which have been processed since",
			details: `With --final-failures, list each event that failed permanently, along with its error and its state:
failed, forgotten (waiting for a redelivery), processed or discarded.`,
			example: "changes shipping.create-label --since 2026-03-01T09:30:00.000Z --final-failures",
		},
		{
			usage: "outbox OUTBOX [NUMBER]", flags: "--json --no-payloads", Run: Operator.Outbox,
			summary: "show the first message in an outbox, or the message with this number",
			details: `Show the first message in an outbox, or the message with the given number. OUTBOX is a name from the
status command. With --json, print the whole message, so you can back it up.`,
			example: "outbox idempotency_outbox 4711",
		},
		{
			usage: "version", flags: "--json", text: versionText,
			summary: "print this program's version",
			details: `Print the versions of this program, the library and Go.`,
			example: "version",
		},
	}},

	{title: "Pause and replay", commands: []command{
		{
			usage: "pause SUBSCRIBER", flags: "--yes", Run: Operator.Pause,
			summary: "pause a handler on every instance that uses WithPause, and wait for it to stop",
			details: `Pause a handler on every instance that uses WithPause, and wait for it to stop. The handler stays
paused across restarts until you resume it. If the command fails because the handler is still
running, the pause stays in effect.`,
			example: "pause shipping.create-label",
		},
		{
			usage: "resume SUBSCRIBER", flags: "--yes", Run: Operator.Change,
			summary: "resume a paused handler",
			details: `Resume a paused handler. Running instances start it within a few seconds.`,
			example: "resume shipping.create-label",
		},
		{
			usage: "forget SUBSCRIBER --since TIME", flags: "--yes", Run: Operator.ForgetSince,
			summary: "delete a paused handler's claims from TIME onward, so you can replay those events",
			details: `With --since, delete a paused handler's claims from TIME onward, so you can replay those events in
order. Follow the steps in docs/guides/recover.md.`,
			example: "forget shipping.create-label --since 2026-03-01T09:30:00.000Z",
		},
	}},

	{title: "Repair parked events", commands: []command{
		{
			usage: "retry SUBSCRIBER ID", flags: "--yes", Run: Operator.Change,
			summary: "retry a parked event (by ID or number) now",
			details: `Ask a running instance to retry a parked event now. If the retry succeeds, any events waiting behind
it are processed next. ID is the event ID or the parked event's number.`,
			example: "retry shipping.create-label order-placed/O-104",
		},
		{
			usage: "retry-group SUBSCRIBER GROUP", flags: "--yes --token", Run: Operator.Change,
			summary: "retry a group of parked events now",
			details: `Ask a running instance to retry a group of parked events now. GROUP is a group ID from the status
command.`,
			example: "retry-group shipping.create-label 3f9a1c2e7b40d685",
		},
		{
			usage: "retry-all SUBSCRIBER", flags: "--yes", Run: Operator.Change,
			summary: "retry all of a handler's parked events now",
			details: `Ask a running instance to retry all of a handler's parked events now. Events with the same ordering
key stay in order. Any event whose handler committed only part of its work is left out, because you
need to fix its data first.`,
			example: "retry-all shipping.create-label",
		},
		{
			usage: "run-first SUBSCRIBER ID", flags: "--yes", Run: Operator.Change,
			summary: "run a parked event before the events that it's waiting behind",
			details: `Move a parked event ahead of the others with its ordering key, and ask a running instance to run it.
If it succeeds, the others follow in their current order, even if they had run out of retries. If
it fails, they wait behind it. ID is the event ID or the parked event's number.`,
			example: "run-first shipping.create-label order-placed/O-104",
		},
		{
			usage: "correct SUBSCRIBER ID FILE", flags: "--exact --yes --no-payloads", Run: Operator.Correct,
			summary: "retry a parked event with the payload in FILE; to read stdin, pass - and --yes",
			details: `Replace a parked event's payload with the contents of FILE, and retry the event. Only this handler
sees the new payload. ID is the event ID or the parked event's number. To read from standard input,
pass - as FILE and add --yes.

A text file can be UTF-8, or UTF-16 with a byte order mark, and is saved as UTF-8 without the mark.
A binary payload is saved byte for byte.`,
			example: "correct shipping.create-label order-placed/O-104 fixed.json",
		},
		{
			usage: "discard-parked SUBSCRIBER ID", flags: "--yes", Run: Operator.Change,
			summary: "delete a parked event without processing it",
			details: `Delete a parked event without processing it, so the events waiting behind it can continue.
Redeliveries of the event are skipped. ID is the event ID or the parked event's number. This can't
be undone, so to keep a copy, run export first.`,
			example: "discard-parked shipping.create-label order-placed/O-104",
		},
		{
			usage: "discard-group SUBSCRIBER GROUP", flags: "--yes --token", Run: Operator.Change,
			summary: "delete a group of parked events",
			details: `Delete a group of parked events without processing them. GROUP is a group ID from the status
command. This can't be undone, so to keep a copy, run group --json first.`,
			example: "discard-group shipping.create-label 3f9a1c2e7b40d685",
		},
		{
			usage: "discard-key SUBSCRIBER ID", flags: "--yes --token", Run: Operator.Change,
			summary: "delete a parked event and every event waiting behind it",
			details: `Delete a parked event and every event waiting behind it, without processing them. ID is the event ID
or the parked event's number. This can't be undone, so to keep a copy, run export first.`,
			example: "discard-key shipping.create-label order-placed/O-104",
		},
	}},

	{title: "Repair other events", commands: []command{
		{
			usage: "skip SUBSCRIBER ID", flags: "--yes", Run: Operator.Change,
			summary: "never process an event, such as one that crashes or hangs your service",
			details: `Skip an event that keeps failing, or that crashes or hangs your service. Its future deliveries are
acked without running the handler. If a hung handler has the event locked, the command waits for you
to restart that instance. To process the event later, run forget and resend it.`,
			example: "skip shipping.create-label order-placed/O-104",
		},
		{
			usage: "forget SUBSCRIBER ID", flags: "--yes", Run: Operator.Change,
			summary: "delete an event's claim, so its next delivery is processed again (out of order)",
			details: `With ID, delete one event's claim, so the handler processes the event again the next time it's
delivered. Undo the handler's earlier writes first, or they'll be applied twice. The event will run
out of order, after any newer events. Any unpublished messages that the handler returned for it are
deleted.`,
			example: "forget shipping.create-label order-placed/O-104",
		},
		{
			usage: "forget SUBSCRIBER --since TIME --final-failures", flags: "--yes", Run: Operator.ForgetFinalFailures,
			summary: "do that for every event that has failed permanently since TIME",
			details: `With --final-failures, only the claims of events that failed permanently are deleted, and those
events run out of order. Follow the steps in docs/guides/failures.md.`,
			example: "forget shipping.create-label --since 2026-03-01T09:30:00.000Z --final-failures",
		},
		{
			usage: "dismiss SUBSCRIBER ID", flags: "--yes", Run: Operator.Change,
			summary: "remove an event from the list of failed events",
			details: `Remove an event from the list of failed events. This doesn't process the event or affect its message
at the broker.`,
			example: "dismiss shipping.create-label order-placed/O-104",
		},
		{
			usage: "dismiss-group SUBSCRIBER GROUP", flags: "--yes --token", Run: Operator.Change,
			summary: "remove a group from the list of failed events",
			details: `Remove a group from the list of failed events. This doesn't process the events or affect their
messages at the broker. GROUP is a group ID from the status command.`,
			example: "dismiss-group shipping.create-label 3f9a1c2e7b40d685",
		},
	}},

	{title: "Repair calls and outgoing messages", commands: []command{
		{
			usage: "executed NAME KEY ANSWER", flags: "--yes --no-payloads", Run: Operator.Change,
			summary: "mark an uncertain call as executed; ANSWER is its response as JSON",
			details: `Mark an uncertain call as executed, once you've confirmed with the provider that it went through.
NAME and KEY are the call's name and operation key, and ANSWER is the response that the handler
should receive, as JSON. Afterward, retry or replay the events that are waiting for the call.`,
			example: `executed payment.capture O-104 '{"id":"ch_1"}'`,
		},
		{
			usage: "not-executed NAME KEY", flags: "--yes --no-payloads", Run: Operator.Change,
			summary: "mark an uncertain call as not executed, so it can be made again",
			details: `Mark an uncertain call as not executed, so it can be made again. Check with the provider first,
because if the call did go through, it will be executed twice. NAME and KEY are the call's name and
operation key. Afterward, retry or replay the events that are waiting for the call.`,
			example: "not-executed payment.capture O-104",
		},
		{
			usage: "purge-calls NAME --older-than AGE", flags: "--yes", Run: Operator.PurgeCalls,
			summary: "delete the records of old calls, whose operation keys can no longer come back",
			details: `Delete the records of the calls named NAME that have a response and are older than AGE. A call is
made again if its operation key comes back afterward, so choose AGE as docs/tables.md describes.
While events are unfinished, AGE is counted back from the oldest one. Without --yes, the command
first shows how many records it would delete.`,
			example: "purge-calls payment.capture --older-than 400d",
		},
		{
			usage: "discard SUBSCRIBER ID", flags: "--yes", Run: Operator.Change,
			summary: "delete the unpublished messages that a handler returned for an event",
			details: `Delete the unpublished messages that a handler returned for an event. The event still counts as
processed. This can't be undone. To discard a parked event, use discard-parked instead.`,
			example: "discard shipping.create-label order-placed/O-104",
		},
		{
			usage: "correct-outbox OUTBOX NUMBER [FILE]", flags: "--to --exact --yes --no-payloads", Run: Operator.Correct,
			summary: "change the payload or topic of a message that the broker refuses, keeping its place",
			details: `Replace a message's payload with the contents of FILE, or its topic with --to, or both. The message
keeps its place, UUID, event ID and metadata. The status command shows the outbox's name and the
refused message's number. FILE is read and checked as it is for the correct command, and can have up
to 16 MiB.`,
			example: "correct-outbox idempotency_outbox 4711 smaller.json",
		},
		{
			usage: "correct-outbox OUTBOX --topic TOPIC --to TOPIC", flags: "--yes", Run: Operator.RepairTopic,
			summary: "send all of a topic's waiting messages to another topic, keeping their places",
			example: "correct-outbox idempotency_outbox --topic lables --to labels",
		},
		{
			usage: "set-aside OUTBOX NUMBER", flags: "--yes", Run: Operator.Change,
			summary: "keep a refused message for later, so that the ones behind it overtake it",
			details: `Move a message, or all of a topic's waiting messages, to the table OUTBOX_aside. Later messages
overtake them. They keep their numbers, and status lists them until you resend or discard them.`,
			example: "set-aside idempotency_outbox 4711",
		},
		{
			usage: "set-aside OUTBOX --topic TOPIC", flags: "--yes", Run: Operator.RepairTopic,
			summary: "do that for all of a topic's waiting messages",
			example: "set-aside idempotency_outbox --topic labels",
		},
		{
			usage: "resend OUTBOX_aside NUMBER [FILE]", flags: "--to --exact --yes --no-payloads", Run: Operator.Correct,
			summary: "put a set-aside message at the end of its outbox, corrected or not",
			details: `Put a set-aside message, or all of a topic's, at the end of the outbox. Each keeps its UUID, event ID
and metadata. FILE and --to correct the message as they do for correct-outbox.`,
			example: "resend idempotency_outbox_aside 4711",
		},
		{
			usage: "resend OUTBOX_aside --topic TOPIC", flags: "--to --yes", Run: Operator.RepairTopic,
			summary: "do that for all of a topic's set-aside messages, in the order of their numbers",
			example: "resend idempotency_outbox_aside --topic labels",
		},
		{
			usage: "discard-outbox OUTBOX NUMBER", flags: "--yes", Run: Operator.Change,
			summary: "delete a message that's blocking an outbox, or is set aside",
			details: `Delete a message that's blocking an outbox, or all of a topic's waiting and delayed messages. The
status command shows the outbox's name and the blocked message's number. This can't be undone, so to
keep a copy, run outbox OUTBOX NUMBER --json first, or use --save with --topic.`,
			example: "discard-outbox idempotency_outbox 4711",
		},
		{
			usage: "discard-outbox OUTBOX --topic TOPIC", flags: "--save --yes", Run: Operator.DiscardTopic,
			summary: "delete all of a topic's waiting and delayed messages",
			example: "discard-outbox idempotency_outbox --topic labels --save discarded.json",
		},
	}},

	{title: "Set up the database", commands: []command{
		{
			usage: "migrate", RunSetup: Setup.Migrate,
			summary: "create or upgrade the library's tables, except for outboxes",
			details: `Create or upgrade the library's tables in the database at DATABASE_URL. It's safe to run this
command more than once.

It doesn't create or upgrade an outbox's tables. For those, call outbox.Migrate, or use
"idempotency write-migrations" with --outbox.`,
			example: "migrate",
		},
		{
			usage: "write-migrations DIALECT DIR", flags: "--outbox --delays", RunSetup: Setup.WriteMigrations,
			summary: "write migration files for golang-migrate or goose (no database needed)",
			details: `Write the library's tables to DIR as migration files for golang-migrate or goose. DIALECT is
postgres, mysql or sqlite. The command only adds the files that DIR doesn't have yet, and doesn't
need a database.`,
			example: "write-migrations postgres db/migrations --outbox",
		},
	}},
}
