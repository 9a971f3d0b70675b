package report

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// NoPayload is the payload limit that leaves a message's contents unread.
const NoPayload = 0

// Finder runs one lookup for the CLI or the web UI. Lookups don't fail: any errors are part of the
// result. They accumulate in the shared [sectionReader], so each lookup needs a new finder.
type Finder struct {
	*sectionReader

	// Before selects a page of an ordering key's history. See [History.Earlier].
	Before time.Time

	// page is the requested page of the result's lists, counting from 1.
	page int

	// payloadBytes is how much of a stored message to read.
	payloadBytes int
}

// NewFinder returns a finder that reads one page, and up to payloadBytes of each message.
func NewFinder(store backend.Reader, page, payloadBytes int) Finder {
	return Finder{
		sectionReader: &sectionReader{store: store},
		page:          page,
		payloadBytes:  payloadBytes,
	}
}

// LookupExact finds only the event, call or ordering key that's exactly id. Unlike [Finder.Search], it
// doesn't clean up the ID or add partial matches, except that an ordering key may have escaped bytes.
func (f Finder) LookupExact(ctx context.Context, id string) *Result {
	exact := f.readExact(ctx, id)
	history, _ := f.readHistory(ctx, exact, id, display.UnescapeBytes(id))

	// A call's audit records are in the shard of its operation key.
	routingID := id
	if len(exact.Calls) > 0 {
		routingID = exact.Calls[0].Key
	}
	exact.Changes = f.ReadChanges(ctx, id, routingID)

	return &Result{
		Text:       id,
		History:    history,
		exactMatch: exact,
		Lists:      Lists{page: FirstPageNumber, Missing: f.missing},
	}
}

// LookupParked finds a parked event by its number, which works even if its event ID is missing or
// shared. If no event has that number, it tries each of fallbackEventIDs. Only a match by number
// includes audit records.
func (f Finder) LookupParked(ctx context.Context, numberText string, fallbackEventIDs ...string) *Result {
	var exact exactMatch
	if number := backend.ParseNumber(numberText); number > 0 {
		exact.parkedMatch = f.readParkedMatch(ctx, parking.Query{ID: number})
	}

	title := "Parked event " + numberText
	if len(exact.Parked) > 0 {
		eventID := exact.Parked[0].EventID
		title = eventID
		exact.Changes = f.ReadChanges(ctx, eventID, eventID)
	} else {
		exact.parkedMatch = f.readFirstParkedMatch(ctx, fallbackEventIDs)
	}

	return &Result{
		Text:       title,
		exactMatch: exact,
		Lists: Lists{
			page:         FirstPageNumber,
			Replays:      exact.replays,
			Pauses:       exact.pauses,
			ParkingStats: exact.parkingStats,
			Missing:      f.missing,
		},
		NotFoundText: "No matching parked event was found. It may have been processed or discarded.",
	}
}

// readFirstParkedMatch returns the parked events for the first of eventIDs that has any.
func (f Finder) readFirstParkedMatch(ctx context.Context, eventIDs []string) parkedMatch {
	for _, eventID := range eventIDs {
		// A query for an empty ID would match every event.
		if eventID == "" {
			continue
		}

		match := f.readParkedMatch(ctx, parking.Query{EventID: eventID})
		if len(match.Parked) > 0 {
			return match
		}
	}
	return parkedMatch{}
}

// LookupGroup finds a handler's failed and parked events that belong to one error group.
func (f Finder) LookupGroup(ctx context.Context, nameOrID, groupID string) *Result {
	failed := readSection(ctx, f.sectionReader, "failed events", func(ctx context.Context) (FailureGroup, error) {
		return FindFailureGroup(ctx, f.store, nameOrID, groupID, MaxItems)
	})
	parked := readParkingSection(ctx, f.sectionReader, "the group",
		func(ctx context.Context, table backend.ParkingTable) (*ParkedGroup, error) {
			return FindParkedGroup(ctx, table, nameOrID, groupID)
		})

	var members []ParkedEvent
	if parked != nil {
		members = f.readParkedList(ctx, parking.Query{Name: parked.Name, Group: parked.storedID})
	}

	// ParkedGroup and FailedGroup are shown as summaries, while Lists has a row for each member.
	return &Result{
		Text:        nameOrID,
		ParkedGroup: parked,
		FailedGroup: failed,
		Lists:       Lists{page: f.page, failureGroups: ungrouped(failed), parkedEvents: members, Missing: f.missing},
		NotFoundText: "This handler has no group with that ID. " +
			"The group's events may have been processed, discarded or dismissed.",
	}
}

// LookupHandler finds a handler's pause and audit records. Changes to outboxes and calls are recorded
// under the empty subscriber ID.
func (f Finder) LookupHandler(ctx context.Context, subscriberID string) *Result {
	// The extra record reveals whether there is another page.
	limit := f.page*PerPage + 1
	changes := readSection(ctx, f.sectionReader, changesSection, func(ctx context.Context) ([]audit.Change, error) {
		return ListChanges(ctx, f.store, subscriberID, time.Time{}, limit)
	})

	if subscriberID == "" {
		return &Result{
			Text:         "Outboxes and calls",
			Lists:        Lists{page: f.page, changes: changes, Missing: f.missing},
			NotFoundText: "The audit log has no changes to outbox messages or calls.",
		}
	}

	pauses := f.readPauses(ctx, subscriberID)
	replays := f.readReplays(ctx, pauses)
	return &Result{
		Text:         subscriberID,
		IsHandler:    true,
		Lists:        Lists{page: f.page, Replays: replays, Pauses: pauses, changes: changes, Missing: f.missing},
		NotFoundText: NoChangesText,
	}
}

// LookupOutboxMessage finds a message in an outbox, or the outbox's first message if numberText is
// empty.
func (f Finder) LookupOutboxMessage(ctx context.Context, name, numberText string) *Result {
	msg, err := FindOutboxMessage(ctx, f.store, name, numberText, f.payloadBytes)
	if err != nil {
		f.reportMissing("the outbox", err)
	}

	result := &Result{
		Text:          name,
		OutboxMessage: msg,
		Lists:         Lists{page: FirstPageNumber, Missing: f.missing},
		NotFoundText: "No matching message was found. " +
			"Either it has been published, discarded or resent with a new number, or the outbox name is wrong.",
	}

	if msg == nil && len(f.missing) == 0 {
		// This only adds a hint, so trouble with some other outbox doesn't fail the lookup.
		boxes, _ := backend.QueryWithTimeout(ctx, SectionTimeout, func(ctx context.Context) (outboxList, error) {
			return listOutboxes(ctx, f.store)
		})
		result.NotFoundText += maybeDelayedHint(boxes.readable)

		if hint := SetAsideHint(ctx, f.store, name, numberText); hint != "" {
			result.NotFoundText = "The " + hint + "."
		} else {
			result.Resent = f.readResentByNumber(ctx, name, backend.ParseNumber(numberText))
		}
	}
	return result
}

// readParkedList reads parked events up to the requested page. It reads enough extra events to
// reveal whether there is another page, even after a search has removed those that it shows in
// detail.
func (f Finder) readParkedList(ctx context.Context, query parking.Query) []ParkedEvent {
	query.Limit = min(f.page*PerPage+maxDetailed+1, MaxParked)

	return readParkingSection(ctx, f.sectionReader, "parked events",
		func(ctx context.Context, table backend.ParkingTable) ([]ParkedEvent, error) {
			return ListParked(ctx, table, query)
		})
}

// readPauses returns the pauses of the given handlers, without duplicates.
func (f Finder) readPauses(ctx context.Context, subscriberIDs ...string) []PausedHandler {
	var pauses []PausedHandler
	for _, subscriberID := range subscriberIDs {
		if containsPause(pauses, subscriberID) || !backend.IsStorable(subscriberID) {
			continue
		}

		paused := readSection(ctx, f.sectionReader, "the pause", func(ctx context.Context) (*PausedHandler, error) {
			return FindPause(ctx, f.store, subscriberID)
		})
		if paused != nil {
			pauses = append(pauses, *paused)
		}
	}
	return pauses
}

// Result is what a [Finder] found, ready for display. It has optional sections, which are
// shown if they're set. Every lookup sets Text and Lists, and the rest depends on the lookup:
//
//	Lookup               Text                      Other fields
//	Search               the search text           History, exactMatch, Resent, Unfinished, Matches
//	LookupExact          the event's or call's ID  History, exactMatch
//	LookupParked         the event's ID or number  exactMatch
//	LookupGroup          the handler's name or ID  ParkedGroup, FailedGroup
//	LookupHandler        the subscriber ID         IsHandler
//	LookupOutboxMessage  the outbox's name         OutboxMessage or Resent
type Result struct {
	// Text names the subject of the lookup, and is the result's title.
	Text string

	// IsHandler is true if Text is a subscriber ID, and Lists has that handler's audit records.
	IsHandler bool

	// These describe the subject itself, which is shown in detail.
	exactMatch
	History       *History
	ParkedGroup   *ParkedGroup
	FailedGroup   FailureGroup
	OutboxMessage *OutboxMessage
	Resent        *Resent

	// Unfinished lists the handlers on the event's topic that have no trace of the event.
	Unfinished []string

	// Matches has the claims, calls and audit records whose IDs contain Text. It's nil if there is
	// nothing to say about them.
	Matches *PartialMatches

	// Lists has related items, such as a group's members or the problems that mention Text.
	Lists Lists

	// otherOutboxes need attention or have set-aside messages, but no known connection to Text.
	otherOutboxes []Outbox

	NotFoundText string

	// noHistoryText says why Text has no History.
	noHistoryText string
}

// NotFound explains an empty result. It returns "" if something was found, or if a failed query may
// have missed something.
func (r *Result) NotFound() string {
	// A group needs no check of its own, since its members are in Lists and count as related.
	hasSubject := r.exists() || r.History != nil || r.OutboxMessage != nil || r.Resent != nil
	hasRelated := !r.Matches.isEmpty() || len(r.Lists.Outboxes) > 0 ||
		r.Lists.maxLength() > 0 || len(r.Lists.FinalFailures) > 0

	if hasSubject || hasRelated || len(r.Lists.Missing) > 0 {
		return ""
	}
	return r.NotFoundText
}

// KeyCoverage says how far ordering keys were searched, if the result has no subject that explains
// the search text.
func (r *Result) KeyCoverage() string {
	if r.exists() {
		return ""
	}
	return r.noHistoryText
}

// OutboxHint names the outboxes in which the event's messages could be held up, since only a search
// for an ordering key looks inside them. It returns "" for an event that no handler has processed,
// which can't have any messages. An unknown ID may be that of a waiting message itself.
func (r *Result) OutboxHint() string {
	hasClaims := len(r.Records) > 0 || (r.Matches != nil && len(r.Matches.Claims.Found) > 0)
	mayHaveMessages := hasClaims || r.NotFound() != ""
	if len(r.otherOutboxes) == 0 || !mayHaveMessages || r.History != nil {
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
