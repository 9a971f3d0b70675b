package operator

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// These texts appear in both the CLI and the web UI.
const (
	// hiddenText replaces content that the user may not see.
	hiddenText = "(hidden)"

	unfinishedText = "These handlers subscribe to the same topic but have no claim for this event. " +
		"They may not have finished processing it, or their claims may have expired."

	noChangesText = "The audit log has no changes for this handler. " +
		"Records are deleted when the retention period ends, " +
		"and are only saved if the database user can write to the idempotency_change table."

	retryPausedText = "The handler is paused, so the retry won't start until you resume it."
)

// eventName returns an event ID for display, or a placeholder if the message had none.
func eventName(eventID string) string {
	return cmp.Or(display.Line(eventID), "(no event ID)")
}

// omittedErrors says how much a group's list of errors leaves out. It returns "" if the list is
// complete.
func omittedErrors(list parked.Errors) string {
	if list.More == 0 {
		return ""
	}
	return "Not shown: " + display.Plural(list.More, "other error") + " affecting " +
		display.Plural(list.MoreEvents, "event") + "."
}

// numberedChoices lists parked events that share an ID, so that the user can pick one by its
// number.
func numberedChoices(events []parkedEvent) string {
	var list strings.Builder
	for _, e := range firstPage(events) {
		fmt.Fprintf(&list, "\n  %s  %s, %s: %s", e.numberArg(), eventName(e.EventID), e.Label(), display.Summary(e.Error))
	}
	return list.String()
}
