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

// ambiguousIDHelp is part of the help of each command that changes one parked event.
const ambiguousIDHelp = `If ID matches several parked events, the command changes nothing and lists their numbers. To choose
an event by its number alone, add a plus sign, as in +17.`

// mayBeDeliveredHelp is part of the help of each command that changes an outbox's messages.
const mayBeDeliveredHelp = `Even if the broker reported an error, other queues or consumers may already have the message, as
they do after a timeout or when one of a RabbitMQ exchange's queues is full.`

// metadataFlags are those of each command that corrects a message.
const metadataFlags = "--set-metadata --remove-metadata"

// table has every command, in the order of the help.
var table = program{
	{title: "Inspect", commands: []command{
		{
			usage: "status", flags: "--json --no-payloads", Run: Operator.Status,
			summary: "show what needs attention and each handler's recent activity",
			details: `Show what needs attention, such as failed and parked events, uncertain calls and stuck outboxes,
followed by each handler's recent activity. The command fails only if some of the data can't be
read.

The text shows the first 20 entries of each list. With --json, you get up to 1,000 groups of parked
events and about 10,000 entries of each other list. The Go documentation of package operator
describes the JSON fields.

These are the problems that need attention, by their Kind in the JSON output:

  parked-stuck          parked events that won't be retried automatically
  parked-many           5 or more failed events, if over 10% of the handler's traffic is parked
  parked-long           a group of parked events whose oldest has been parked for 30 minutes
  parked-unserved       parked events whose handler hasn't been running for a minute
  parking-full          a message that couldn't be parked in the last minute
  failed                failed events that aren't parked, until they're processed or expire
  final-failures        a flood of events ended by OnFinalFailure, for up to a day
  uncertain-call        calls that have had no response for 5 minutes, or that a parked event is
                        waiting for you to settle
  unpublished           messages that a handler returned, still unpublished after 20 minutes
  outbox                an outbox that has been blocked for a minute, or whose oldest waiting or
                        delayed message is 5 minutes late
  set-aside             set-aside messages, until you resend or discard them
  pause                 a pause that has lasted an hour, or that an instance is ignoring
  leftover-trigger      a pause's trigger that wasn't dropped when the handler was resumed
  replay                a replay that is running or was interrupted
  quiet                 a busy handler that has been idle for 10 minutes, unless it was also idle
                        at this time yesterday or a week ago
  database-unreachable  no response from the database (the standalone CLI prints only an error)

On MySQL and MariaDB, grant your database user SELECT on each outbox's _delayed table, or the
delayed messages are left out without a warning.`,
			example: "status",
		},
		{
			usage: "event ID", flags: "--json --no-payloads --before", Run: Operator.Event,
			summary: "show which handlers processed an event, and any manual changes to it",
			details: `Show which handlers have processed an event, along with any errors and manual changes. Given a
call's name and operation key, show the call's request and response. Given an ordering key, show its
history, with !! before each step that needs attention and .. before each that's waiting. Any other
text is searched for in event IDs, operation keys and errors. With --json, only exact matches are
printed.

The search is case-sensitive, and covers subscriber IDs, set-aside messages and the audit log too.
A CloudEvent's ID is its source and id, separated by a space. For a byte of an ordering key that you
can't type, write its hex value, as in \xff.

With --json, the output is a list. Each entry has any manual changes under Changes, and its Kind
says where the other fields are:

  processed   at the top level
  discarded   under Discarded
  failed      under Failed
  parked      under Parked
  call        under Call
  history     under History

A final failure is a failed entry with IsFinalFailure set. It has its claim's fields at the top
level too, so always check Kind. An event that's left only in the audit log, as it is after forget,
has no entry, so leave out --json to see its changes.

Each of a history's Steps has a Progress, which is finished, waiting or stuck, and a Kind, which is
processed, discarded, skipped, failed, parked, awaited, call, unpublished, outbox, delayed, set-aside
or change. Gaps says what couldn't be searched. If Earlier is set, pass it to --before for more.
There's no history if no step was found, and --no-payloads doesn't search ordering keys at all.`,
			example: "event order-placed/O-104",
		},
		{
			usage: "event NAME/KEY", flags: "--json --no-payloads --before", Run: Operator.Event,
			summary: "show a call's request and response",
			example: "event payment.capture/O-104",
		},
		{
			usage: "event ORDERING-KEY", flags: "--json --no-payloads --before", Run: Operator.Event,
			summary: "show what happened to an order, or whatever WithOrderingKey names",
			example: "event O-104",
		},
		{
			usage: "event TEXT", flags: "--json --no-payloads --before", Run: Operator.Event,
			summary: "search event IDs, operation keys and errors for TEXT",
		},
		{
			usage: "parked ID", flags: "--json --no-payloads", Run: Operator.Parked,
			summary: "show a parked event (by ID or number) and the events waiting behind it",
			details: `Show a parked event's error and message, and the events waiting behind it. ID is the event ID or the
parked event's number. If other events are waiting, the output includes a token for discard-key.

The text shows the first 16 KiB of the payload, and --json prints the first 16 MiB.`,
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
to make a backup before you discard events.

The output is a list with each event under Parked, including the events that are waiting behind
others. The command fails if your database user can't read parked events. If the subscriber ID is
unknown, it prints an empty list and fails too. The same goes for group --json.`,
			example: "export shipping.create-label > parked.json",
		},
		{
			usage: "changes SUBSCRIBER", flags: "--since --json", Run: Operator.Changes,
			summary: "list a handler's manual changes and final failures, with their event IDs",
			details: `List a handler's manual changes and final failures from the audit log, newest first. To list changes
to calls and outbox messages, pass '' as the subscriber ID. The list can be long after a bulk
discard, so use --since to leave out older entries.

Each record says who did what and when, and gives a parked event's position at the broker. Records
contain no payloads, and are deleted along with old claims.`,
			example: "changes shipping.create-label",
		},
		{
			usage: "changes SUBSCRIBER --final-failures", flags: "--since --json", Run: Operator.FinalFailures,
			summary: "list the events that failed permanently, and which have been processed since",
			details: `With --final-failures, list each event that failed permanently, along with its error and its state:
failed, forgotten (waiting for a redelivery), processed or discarded. With --json, the error is in
Position and the state in State.

This list is complete, whereas status shows only 20 final failures from the last day, and a search
for an error covers only each handler's latest 1,000.`,
			example: "changes shipping.create-label --since 2026-03-01T09:30:00.000Z --final-failures",
		},
		{
			usage: "outbox OUTBOX [NUMBER]", flags: "--json --no-payloads", Run: Operator.Outbox,
			summary: "show the first message in an outbox, or the message with this number",
			details: `Show the first message in an outbox, or the message with the given number. OUTBOX is a name from the
status command. With --json, print the whole message, so you can back it up.

The JSON output is a list with the message under Outbox. The message has its Topic, its UUID, its
Metadata as an object and its Payload in base64. The text shows the first 16 KiB of the payload.

You can't look up a delayed message until it has moved to the outbox, and its row number in status
isn't a message number.`,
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
			summary: "pause a handler on every instance, and wait for it to stop",
			details: `Pause a handler on every instance, and wait for it to stop. The handler stays paused across restarts
until you resume it.

The command creates a trigger that refuses the handler's events, and succeeds only once none of them
can still commit. While it waits for the events in progress, it can hold up other handlers for up to
16 seconds at a time.

It fails if events are still running after about a minute, if the database user can't create
triggers, or on Vitess. The pause then stays stored, but only instances that use WithPause obey it.
It's safe to run the command again.

You can pause a handler before its first event, so an unknown subscriber ID gets only a warning, and
the exit status is 0. If the ID was mistyped, the real handler keeps running. The warning has the
command that undoes the pause.`,
			example: "pause shipping.create-label",
		},
		{
			usage: "resume SUBSCRIBER", flags: "--yes", Run: Operator.Change,
			summary: "resume a paused handler",
			details: `Resume a paused handler. Running instances start it within a few seconds. Any database user that can
delete claims can resume a handler, but it takes the table's owner to drop the idle trigger. Slow
events, or a backup on MySQL, can make that hold up the handlers for up to 2 seconds at a time.

A handler can't be resumed while its replay is unfinished.`,
			example: "resume shipping.create-label",
		},
		{
			usage: "forget SUBSCRIBER --since TIME", flags: "--yes --service-stopped", Run: Operator.ForgetSince,
			summary: "delete a paused handler's claims from TIME onward, so you can replay those events",
			details: `With --since, delete a paused handler's claims from TIME onward, so you can replay those events in
order. It's for services that can't use package replay, so you undo the handler's writes and rewind
the broker yourself. Follow the steps in docs/guides/recover.md#replay-on-mysql-or-sqlite.

The handler must be paused, with no parked events. If the database can't enforce the pause, also stop
every instance and add --service-stopped. The claims of discarded and skipped events are kept, so a
replay doesn't bring them back. If the command is interrupted, run it again to finish.

TIME is compared with the database's clock. You can paste it from the CLI, the web UI, psql, git, or
date in an English locale.`,
			example: "forget shipping.create-label --since 2026-03-01T09:30:00.000Z",
		},
	}},

	{title: "Repair parked events", commands: []command{
		{
			usage: "retry SUBSCRIBER ID", flags: "--yes", Run: Operator.Change,
			summary: "retry a parked event (by ID or number) now",
			details: `Ask a running instance to retry a parked event now. If the retry succeeds, any events waiting behind
it are processed next. ID is the event ID or the parked event's number.

` + ambiguousIDHelp + `

With --yes, an ID that is both one event's number and another's event ID is taken as the number,
since retrying the wrong event loses no data.`,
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
it fails, they wait behind it. ID is the event ID or the parked event's number.

To undo the move, run the command on the event that used to be first.

` + ambiguousIDHelp,
			example: "run-first shipping.create-label order-placed/O-104",
		},
		{
			usage: "correct SUBSCRIBER ID [FILE]", flags: metadataFlags + " --exact --yes --no-payloads", Run: Operator.Correct,
			summary: "retry a parked event with the payload in FILE, or with other metadata",
			details: `Replace a parked event's payload with the contents of FILE, or change its metadata, and retry the
event. Only this handler sees the correction. ID is the event ID or the parked event's number. To
read from standard input, pass - as FILE and add --yes.

A text file can be UTF-8, or UTF-16 with a byte order mark, and is saved as UTF-8 without the mark.
A binary payload is saved byte for byte.

If the old payload was JSON, the new one has to be valid JSON, even behind Confluent's five-byte
prefix, and any change to its line endings or final newline is undone. In other text, such a change
could be deliberate, so it's refused. Pass --exact to skip these checks.

The event keeps its ID and ordering key, whatever they were read from. Entries such as event_id and
ce_id can be set only if the message arrived without an event ID. The old metadata isn't kept, so to
keep a copy, run parked ID --json first.

The retry waits for any earlier parked event with the same ordering key. A redelivery of the
original is skipped as a duplicate.

` + ambiguousIDHelp,
			example: "correct shipping.create-label order-placed/O-104 fixed.json",
		},
		{
			usage: "discard-parked SUBSCRIBER ID", flags: "--yes", Run: Operator.Change,
			summary: "delete a parked event without processing it",
			details: `Delete a parked event without processing it, so the events waiting behind it can continue.
Redeliveries of the event are skipped. ID is the event ID or the parked event's number. This can't
be undone, so to keep a copy, run export first.

` + ambiguousIDHelp,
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
or the parked event's number. This can't be undone, so to keep a copy, run export first.

` + ambiguousIDHelp,
			example: "discard-key shipping.create-label order-placed/O-104",
		},
	}},

	{title: "Repair other events", commands: []command{
		{
			usage: "skip SUBSCRIBER ID", flags: "--yes", Run: Operator.Change,
			summary: "never process an event, such as one that crashes or hangs your service",
			details: `Skip an event that keeps failing, or that crashes or hangs your service. Its future deliveries are
acked without running the handler. If a hung handler has the event locked, the command waits up to
5 minutes for you to restart that instance. To process the event later, run forget with the same
arguments, and resend the event with the same event ID.`,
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
events run out of order. The handler needn't be paused. Follow the steps in docs/guides/failures.md.`,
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
should receive, as JSON. Afterward, retry or replay the events that are waiting for the call.

Include every field of the call's result type, because the handler gets a zero value for any that
you leave out. The command refuses --yes if you're replacing a saved response, or if your fields
don't match those of other calls with the same name. Confirm those changes at the prompt.`,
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
first shows how many records it would delete.

An event is unfinished while it's parked or failed. A call without a response, a paused handler,
and a resume or forget within AGE hold AGE back in the same way. This applies to every handler that
shares the tables. A call's age starts again when it's retried or you enter its response.

The command deletes nothing if a failed event has failed more than once, or if a handler has too
many failed events to list, so replay or dismiss those events first. Each attempt by Watermill's
Retry middleware counts as a failure.

The command fails if NAME has no records and the audit log shows no earlier purge of it, since the
name is probably mistyped. So schedule it only once the call has been made.

The service can keep running, and if the command is interrupted, you can run it again. Your database
user needs SELECT on the library's tables, DELETE on idempotency_call and INSERT on
idempotency_change.`,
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
			usage: "correct-outbox OUTBOX NUMBER [FILE]", Run: Operator.Correct,
			flags:   "--to " + metadataFlags + " --exact --yes --no-payloads",
			summary: "change a refused message's payload, metadata or topic, keeping its place",
			details: `Replace a message's payload with the contents of FILE, change its metadata, or send it to another
topic with --to. The message keeps its place, UUID and event ID. The status command shows the
outbox's name and the refused message's number. FILE is read and checked as it is for the correct
command, and can have up to 16 MiB. A topic can have up to 1,024 bytes.

The old payload and metadata aren't kept, so to keep a copy, run outbox OUTBOX NUMBER --json first.

` + mayBeDeliveredHelp + `
A protected consumer that has processed the original skips the corrected copy, or reports it as a
conflict.

Entries such as event_id and ce_id can't be changed. Leave alone any other entry from which a
consumer reads the event ID.

With --topic, correct all of a topic's waiting messages. A redirected message keeps its ordering key,
so if you key the outbox by topic, the new topic's own messages may go out before or between them.
If you change metadata or a payload that an ordering key or a Kafka record key is read from, that
key's messages may arrive in any order. To keep a topic's messages in order with each other, set
them aside and correct them with resend instead.

A message of several hundred MiB can take a minute, and up to seven times its size in memory. On
PostgreSQL, the outbox forwards nothing meanwhile, which you can also avoid with set-aside and
resend. On SQLite, every repair blocks the service's writes until it commits.`,
			example: "correct-outbox idempotency_outbox 4711 smaller.json",
		},
		{
			usage: "correct-outbox OUTBOX --topic TOPIC", Run: Operator.RepairTopic,
			flags:   "--to " + metadataFlags + " --exact --yes",
			summary: "change the metadata or topic of all of a topic's waiting messages",
			example: "correct-outbox idempotency_outbox --topic lables --to labels",
		},
		{
			usage: "set-aside OUTBOX NUMBER", flags: "--yes", Run: Operator.Change,
			summary: "keep a refused message for later, so that the ones behind it overtake it",
			details: `Move a message, or all of a topic's waiting messages, to the table OUTBOX_aside. Later messages
overtake them. They keep their numbers, and status lists them until you resend or discard them.

The topic's next message can block the outbox again, unless you key the outbox by topic. If the
command is interrupted, run it again.

` + mayBeDeliveredHelp,
			example: "set-aside idempotency_outbox 4711",
		},
		{
			usage: "set-aside OUTBOX --topic TOPIC", flags: "--yes", Run: Operator.RepairTopic,
			summary: "do that for all of a topic's waiting messages",
			example: "set-aside idempotency_outbox --topic labels",
		},
		{
			usage: "resend OUTBOX_aside NUMBER [FILE]", Run: Operator.Correct,
			flags:   "--to " + metadataFlags + " --exact --yes --no-payloads",
			summary: "put a set-aside message at the end of its outbox, corrected or not",
			details: `Put a set-aside message, or all of a topic's, at the end of the outbox. Each keeps its UUID
and event ID. FILE and the flags correct the message as they do for correct-outbox.

` + mayBeDeliveredHelp + `

With --topic, the messages are resent in the order of their numbers. A resent message gets a new
number, so if you have to set it aside again, resend it before the rest of its topic. If the command
is interrupted, run it again.`,
			example: "resend idempotency_outbox_aside 4711",
		},
		{
			usage: "resend OUTBOX_aside --topic TOPIC", Run: Operator.RepairTopic,
			flags:   "--to " + metadataFlags + " --exact --yes",
			summary: "do that for all of a topic's set-aside messages, in the order of their numbers",
			example: "resend idempotency_outbox_aside --topic labels",
		},
		{
			usage: "discard-outbox OUTBOX NUMBER", flags: "--yes", Run: Operator.Change,
			summary: "delete a message that's blocking an outbox, or is set aside",
			details: `Delete a message that's blocking an outbox, or all of a topic's waiting and delayed messages. The
status command shows the outbox's name and the blocked message's number. This can't be undone, so to
keep a copy, run outbox OUTBOX NUMBER --json first, or use --save with --topic.

The writes that were committed with a message stay. For a set-aside message, pass OUTBOX_aside as
the name.

` + mayBeDeliveredHelp + `

With --topic, the command counts the messages, asks, and deletes only those that it counted. It
skips rows that it can't decode, and fails if it finds no messages. Your service can keep running,
so messages may still go out in the meantime. Topics aren't indexed, so a large backlog takes
minutes.

--save writes the file before the prompt, so you can answer no and keep the copy. Only you can read
the file. In a container, save to a mounted volume. The Go documentation of package operator
describes the file's format.

If the command is interrupted, run it again. If you used --save, choose another file name and keep
the first file, since the second won't have the messages that are already gone.

For --topic, your database user needs SELECT and DELETE on the outbox and its _delayed table. On
PostgreSQL, grant UPDATE on the outbox too, or a second instance may resend messages that are being
forwarded. On MySQL and MariaDB, discarding delayed messages also takes SELECT and UPDATE on the
outbox's _lease table.`,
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
need a database.

--delays applies to every outbox in the command, so run the command a second time for any outboxes
that don't use delays.`,
			example: "write-migrations postgres db/migrations --outbox",
		},
	}},
}
