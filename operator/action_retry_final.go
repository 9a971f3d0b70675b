package operator

import (
	"strconv"

	"github.com/watermill-idempotency/idempotency/internal/core/cmdline"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// Any retry can be an event's last, so none goes without a warning: the tables hold neither the
// retry limit nor whether the handler has an OnFinalFailure callback, and a permanent error is final
// at once. The tables do show which events are stuck, and only those get a caution.

const (
	finalConsequence = "If the handler has an OnFinalFailure callback, that ends the event and deletes its payload."

	retryingFinalRisk = "Manual retries count toward the retry limit, so another failure may be final."
)

// FinalWarning says what could be lost by retrying or correcting the event.
func (e *parkedEvent) FinalWarning() string {
	risk := retryingFinalRisk
	if e.IsStuck() {
		risk = "Caution: this event has no automatic retries left, so another failure may be final."
	}

	number := strconv.FormatInt(e.ID, 10)
	return finalWarning(risk, cmdline.FormatWithFlags([]string{"parked", number}, "--json"))
}

// FinalWarning says what could be lost by retrying the group.
func (g parkedGroup) FinalWarning() string {
	return finalWarning(bulkFinalRisk(g.Stuck), g.copyCommand())
}

// copyCommand returns the command that prints the group's events with their payloads.
func (g parkedGroup) copyCommand() string {
	return cmdline.FormatWithFlags([]string{"group", g.Name, g.ID}, "--json")
}

// bulkFinalRisk is for a retry of several events, of which the given number are stuck.
func bulkFinalRisk(stuck int64) string {
	if stuck == 0 {
		return retryingFinalRisk
	}
	return "Caution: there are no automatic retries left for " + display.Plural(stuck, "event") +
		", so another failure may be final."
}

func finalWarning(risk, copyCommand string) string {
	return risk + " " + finalConsequence + ` To keep a copy, first save the output of "` + copyCommand + `".`
}

// warnOfFinalFailure ends the prompt with warning.
func (c *change) warnOfFinalFailure(warning string) {
	c.finalWarning = warning
	c.Consequence += "\n" + warning
}
