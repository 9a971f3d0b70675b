package operator

import (
	"cmp"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	incomplete = "This page is incomplete"

	// Each line of quietCauses is an item of a list.
	quietCauses = `The producer is idle, or the broker cannot be reached. Look at the broker's lag, and at the service's log.
A lock, a missing grant or a hanging handler holds the messages. Look at the health check, and search the log for "messages wait for".
The service is down, or all its events fail. Look at its instances, and at the errors below.
The handler was renamed or removed. Look at the last deployment. The mark ends after a day.
Only duplicates arrive, which leave no claim. Look at the metric idempotency_attempts_total.`

	notFound = "Nothing matches this text, but the event may have been processed. Its claim may have expired, or its ID may not contain the text. " +
		"It may also still be running. Payloads and outboxes are not searched. " +
		"Try the whole event ID, such as order-placed/O-104. For a CloudEvent, that is its source, a space and its id. " +
		"For a call, try its name and operation key, such as payment.capture/O-104."

	unknownSubscriber = "Caution: this subscriber ID has processed no event so far, so it is either new or mistyped. " +
		"Check its spelling, including the prefix."

	maybeDropped = " The event may also have failed and been dropped from a full list."

	unfinished = "These subscribers of the topic have no claim for the event. It may be waiting or running there, or be older than their retention."

	stuckOutbox = "An outbox has messages that are not being published. If the broker is down or no instance has started its outbox.Publisher, repair that, and they follow. " +
		"If the log says that the broker refuses the first message, raise the broker's limit. Discard that message only if nobody needs it."

	answerFields = "In the code, the idempotency.Call with this name has a result type, whose JSON fields are those of the answer. A field with another name stays empty."

	exampleFields = "Another call with this name got the answer below. Enter the same fields. A field with another name stays empty."

	elsewhere = " are not listed here, because they are not in the database. Your alerts and the log name them."

	heldEvents = "An event is held in memory while it waits for the database, a lock, a hanging handler or a corrected setting. "

	noCorrections = "Use the command idempotency correct. To allow it here, a service wraps the page in operator.WithCorrections, and does not hide payloads."

	formTooLarge = "The form is too large or incomplete. Go back to get your text, and use the command idempotency correct."

	otherOrigin = "Your browser says that the form came from another address than this one. If you came here through a proxy, it must pass on the " +
		"Host header. For nginx, that is: proxy_set_header Host $http_host;"
)

// conflict returns the advice for an event whose ID has a claim. remove says how the person gets rid of it.
func conflict(errorText, remove string) string {
	const newID = " Never send a correction with a new event ID, because the other handlers would run twice."
	if fault.IsConflictWithDiscarded(errorText) {
		return "An event with this event ID was discarded, so a retry fails again. If this is its correction, first " + remove + ". " +
			"Then choose Process again on the discarded event, and have the correction sent once more. It runs after the events that have come since." + newID
	}
	return "Another event with this event ID was processed, so a retry fails again. Ask the producer whether the two are the same. " +
		"If copies differ in a field such as a time, name that in WithIgnoredFields. " +
		"Only if they are different events, publish this one with an event ID of its own. " +
		"If it corrects the first one, as after a producer's recovery, repair this handler's rows by it. In any case, then " + remove + "." + newID
}

func parkedConflict(errorText string) string { return conflict(errorText, "discard it here") }

func eventName(id string) string { return cmp.Or(display.Line(id), "Without an event ID") }

// claimCount marks the numbers that a store may have estimated, so that a low one does not look like lost events.
func claimCount(n int64) string {
	if n < 1000 {
		return display.Amount(n)
	}
	return "~" + display.Amount(n)
}

// sentence returns an error as the page shows it.
func sentence(err error) string {
	text := display.Line(err.Error())
	return strings.ToUpper(text[:1]) + text[1:] + "."
}

// topicOf returns "" for an event that was skipped, because nobody has seen its message.
func topicOf(r *idempotency.Record) string {
	return strings.TrimPrefix(r.Topic, parked.DiscardedPrefix)
}

// outcome says how a claim with this topic came about.
func outcome(topic string) string {
	switch {
	case topic == parked.DiscardedPrefix:
		return "skipped"
	case strings.HasPrefix(topic, parked.DiscardedPrefix):
		return "discarded"
	}
	return "processed"
}

// State describes a call in a sentence.
func (c call) State() string {
	switch {
	case c.Answer != nil:
		return "This call has an answer. The handler gets it instead of making the call again."
	case c.IsUnderWay:
		return "A consumer may be making this call at the moment."
	}
	return "No answer came, so this call may have been executed."
}

// recordState says why a subscriber skips an event.
func recordState(r *idempotency.Record, subscriber string) string {
	if parking.IsDiscarded(r) {
		return "somebody " + outcome(r.Topic) + " the event " + display.Ago(r.ClaimedAt)
	}
	return subscriber + " processed the event " + display.Ago(r.ClaimedAt)
}

// moreErrors says what a list of errors leaves out, or nothing.
func moreErrors(e parked.Errors) string {
	if e.More == 0 {
		return ""
	}
	return "Not shown: " + display.Plural(e.More, "other error") + " of " + display.Plural(e.MoreEvents, "event") + "."
}

func needYou(n int) string {
	if n == 1 {
		return "1 thing needs you"
	}
	return display.Amount(int64(n)) + " things need you"
}
