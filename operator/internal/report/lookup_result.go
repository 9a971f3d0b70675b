package report

import (
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// Result is what a [Finder] found, ready for display. It has optional sections, which are
// shown if they're set. Every lookup sets Text and Lists, and the rest depends on the lookup:
//
//	Lookup               Text                      Other fields
//	search               the search text           exactMatch, Unfinished, Matches
//	LookupExact          the event's or call's ID  exactMatch
//	LookupParked         the event's ID or number  exactMatch
//	LookupGroup          the handler's name or ID  ParkedGroup, FailedGroup
//	LookupHandler        the subscriber ID         IsHandler
//	LookupOutboxMessage  the outbox's name         OutboxMessage
type Result struct {
	// Text names the subject of the lookup, and is the result's title.
	Text string

	// IsHandler is true if Text is a subscriber ID, and Lists has that handler's audit records.
	IsHandler bool

	// These describe the subject itself, which is shown in detail.
	exactMatch
	ParkedGroup   *ParkedGroup
	FailedGroup   FailureGroup
	OutboxMessage *OutboxMessage

	// Unfinished lists the handlers on the event's topic that have no trace of the event.
	Unfinished []string

	// Matches has the claims and calls whose IDs contain Text. It's nil if there is nothing to say
	// about them.
	Matches *PartialMatches

	// Lists has related items, such as a group's members or the problems that mention Text.
	Lists Lists

	// otherOutboxes need attention, but have no known connection to Text.
	otherOutboxes []Outbox

	NotFoundText string
}

// NotFound explains an empty result. It returns "" if something was found, or if a failed query may
// have missed something.
func (r *Result) NotFound() string {
	// A group needs no check of its own, since its members are in Lists and count as related.
	hasSubject := r.exists() || r.OutboxMessage != nil
	hasRelated := !r.Matches.isEmpty() || len(r.Lists.Outboxes) > 0 ||
		r.Lists.maxLength() > 0 || len(r.Lists.FinalFailures) > 0

	if hasSubject || hasRelated || len(r.Lists.Missing) > 0 {
		return ""
	}
	return r.NotFoundText
}

// OutboxHint names the outboxes in which the event's messages could be held up, since a search
// doesn't look inside them. It returns "" for an event that no handler has processed, which can't
// have any messages. An unknown ID may be that of a waiting message itself.
func (r *Result) OutboxHint() string {
	hasClaims := len(r.Records) > 0 || (r.Matches != nil && len(r.Matches.Claims.Found) > 0)
	mayHaveMessages := hasClaims || r.NotFound() != ""
	if len(r.otherOutboxes) == 0 || !mayHaveMessages {
		return ""
	}

	var names []string
	for _, box := range r.otherOutboxes {
		names = append(names, display.Line(box.Name))
	}
	return "If this event has outgoing messages, they may be waiting in an outbox that needs attention: " +
		strings.Join(slices.Compact(names), ", ") + "."
}

// MessagesPerRecord returns how many unpublished messages to show for each claim, so that together
// they fill at most one page.
func (r *Result) MessagesPerRecord() int {
	withMessages := 0
	for _, record := range r.Records {
		if len(record.Produced) > 0 {
			withMessages++
		}
	}
	return PerPage / max(withMessages, 1)
}

// Heading names the handler that a claim or failure belongs to. If the user left the shard key out
// of the event ID, it adds the full ID, because actions need that.
func (r *Result) Heading(key idempotency.Key) string {
	if strings.HasPrefix(key.EventID, r.Text+"@") {
		return display.Line(key.SubscriberID) + " (" + display.Line(key.EventID) + ")"
	}
	return display.Line(key.SubscriberID)
}
