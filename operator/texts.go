package operator

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// These texts appear in both the CLI and the web UI.
const (
	// hiddenText replaces content that the user may not see.
	hiddenText = "(hidden)"

	unfinishedText = "These subscribers of the topic have no claim for the event. " +
		"It may be waiting or running there, or be older than their retention."

	failingOutboxFix = "Fix what the error reports, such as a missing queue or topic, a size limit or a broker outage. " +
		"The outbox keeps retrying, so this message and those behind it will then go out. " +
		"If this message can never be delivered, discard it with the first command. " +
		"Use the second only if you've stopped publishing to the topic and nobody needs any of its messages:"

	hungOutboxFix = "Check that the broker is reachable and isn't blocking publishers, " +
		"as RabbitMQ does when it's low on memory or disk space. If the broker is healthy, restart the service."

	corruptOutboxFix = "Repair its row in the table. If you can't, discard it so that the messages behind it go out:"

	stoppedOutboxFix = "Check that the service is running and calls Start on this outbox's Publisher. " +
		`If it does, search its log for "outbox cannot", since an instance can't report errors here ` +
		"if it runs an older version or can't write to idempotency_change."

	unknownOutboxFix = `Search the service's log for "outbox cannot". ` +
		"If there's no such line, check that the service is running and calls Start on this outbox's Publisher."

	unreadableFailureFix = "To see errors here, check that the table idempotency_change exists, " +
		"isn't locked, and can be read by this database role."

	backlogFix = "If the backlog doesn't shrink, publish more messages concurrently: " +
		"set outbox.WithKey, or choose a key with more distinct values."

	overdueText = "Delayed messages are overdue. If their outbox is stuck too, repair that first, and they follow. " +
		"If the row number keeps changing, they are going out, but many fell due at once. " +
		"Otherwise, check that a running instance forwards this outbox with outbox.WithDelays, and read its log."

	unreadableDelayedText = "A table of delayed messages cannot be read, so overdue messages may wait there unseen. " +
		"Check that this database role has SELECT on the table, and that the table is not locked."

	noChangesText = "No change of this handler is on record. " +
		"Records end with the retention, and need access to the table idempotency_change."

	retryPausedText = "The handler is paused, so the retry waits until the pause ends."
)

// quietCauses lists the likely reasons for a busy handler to go quiet.
func quietCauses() []string {
	return []string{
		"The producer is idle, or the broker cannot be reached. Look at the broker's lag, and at the service's log.",
		"A lock, a missing grant or a hanging handler holds the messages. " +
			`Look at the health check, and search the log for "messages wait for".`,
		"The service is down, or all its events fail. Look at its instances, and at the errors below.",
		"The handler was renamed or removed. Look at the last deployment. The mark ends after a day.",
		"Only duplicates arrive, which leave no claim. Look at the metric idempotency_attempts_total.",
	}
}

// conflictAdvice says what to do about an event whose ID is already claimed by a different event.
// remove is the phrase for getting rid of the event, which depends on whether it's parked.
func conflictAdvice(errorText, remove string) string {
	const newIDWarning = " Never send a correction with a new event ID, because the other handlers would run twice."

	if fault.IsConflictWithDiscarded(errorText) {
		return "An event with this event ID was discarded, so a retry fails again. " +
			"If this is its correction, first " + remove + ". " +
			"Then choose Process again on the discarded event, and have the correction sent once more. " +
			"It runs after the events that have come since." + newIDWarning
	}

	return "Another event with this event ID was processed, so a retry fails again. " +
		"Ask the producer whether the two are the same. " +
		"If copies differ in a field such as a time, name that in WithIgnoredFields. " +
		"Only if they are different events, publish this one with an event ID of its own. " +
		"If it corrects the first one, as after a producer's recovery, repair this handler's rows by it. " +
		"In any case, then " + remove + "." + newIDWarning
}

func parkedConflictAdvice(errorText string) string {
	return conflictAdvice(errorText, "discard it here")
}

func unservedWarning(stats parking.Stats) string {
	return fmt.Sprintf("No running subscriber serves %s, which has %s. "+
		"Start the service, unless it is stopped for a repair. "+
		"If its subscriber ID has changed, restore that with WithSubscriberIDs. "+
		"With a parking.Lot, restore the name that you pass to it.",
		display.Line(stats.Name), display.Plural(stats.Events, "parked event"))
}

func parkingFullWarning(stats parking.Stats) string {
	return "Parking was full for " + display.Line(stats.Name) + " within the last minute, " +
		"or a message was too large for it. " +
		"Messages that cannot be parked are held, and block those behind them at the broker. " +
		"If this warning stays, fix and retry the parked events, or raise the limit that the log names. " +
		"If nobody needs a flood with one ordering key, copy it with the command export, " +
		"and delete it with discard-key."
}

// eventName returns an event ID for display, or a placeholder if the message had none.
func eventName(eventID string) string {
	return cmp.Or(display.Line(eventID), "Without an event ID")
}

// omittedErrors says how much a group's list of errors leaves out. It returns "" if the list is
// complete.
func omittedErrors(list parked.Errors) string {
	if list.More == 0 {
		return ""
	}
	return "Not shown: " + display.Plural(list.More, "other error") +
		" of " + display.Plural(list.MoreEvents, "event") + "."
}

// numberedChoices lists parked events that share an ID, so that the user can pick one by its
// number.
func numberedChoices(events []parkedEvent) string {
	var list strings.Builder
	for _, e := range firstPage(events) {
		// With its plus sign, the number can't also match an event ID that consists of digits.
		fmt.Fprintf(&list, "\n  %+d  %s, %s: %s", e.ID, eventName(e.EventID), e.Label(), display.Summary(e.Error))
	}
	return list.String()
}
