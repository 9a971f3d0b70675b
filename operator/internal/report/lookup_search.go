package report

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	noSearchResultText = "No matches were found, but the event may still have been processed. " +
		"The search is case-sensitive. Try the full ID, " +
		"such as order-placed/O-104 (for a CloudEvent, the source and id separated by a space), " +
		"or a call's name and operation key, such as payment.capture/O-104. " +
		"An event won't show up if it's still being processed or its claim has expired. " +
		"The search doesn't cover payloads, or the IDs of messages that are waiting in an outbox."

	maybeDroppedText = " The event may also have failed and then been dropped when the list of failures filled up."
)

// Search is the lookup behind the search box and the event command. It finds four things:
//
//   - the history of the ordering key that's exactly the input;
//   - the event or call whose ID is exactly the input;
//   - current problems and final failures that mention the input in their ID, subscriber ID or error;
//   - other claims, calls and audit records whose IDs contain the input, as far back as time allows.
func (f Finder) Search(ctx context.Context, input string) *Result {
	startedAt := time.Now()
	text, exact := f.readExactOrCleaned(ctx, input)

	history, noHistoryText := f.readHistory(ctx, exact, input, display.UnescapeBytes(strings.TrimSpace(input)))
	if history != nil && !f.Before.IsZero() {
		return &Result{Text: text, History: history, Lists: Lists{page: FirstPageNumber, Missing: f.missing}}
	}

	problems := f.readProblems(ctx, f.page)
	exact.Calls = withWaitingEvents(exact.Calls, problems.failed)

	related := newRelatedFilter(text, exact)
	relatedCalls := Filter(problems.uncertainCalls, related.matchesCall)
	relatedParked := f.searchParked(ctx, related.mention, exact)
	f.reportForbiddenParking()

	unfinished := f.readUnfinished(ctx, text, exact, relatedParked)
	matches := f.readPartialMatches(ctx, text, exact, history, relatedCalls, time.Since(startedAt))

	var finalFailures []FinalFailure
	if !exact.exists() || !matches.isEmpty() {
		finalFailures = slices.Concat(f.takeFinalFailures(ctx, matches), f.searchFinalFailures(ctx, related))
		slices.SortStableFunc(finalFailures, newestFailureFirst)
	}

	// Watching an outbox comes last, or it would use up the scan's time.
	diagnoseOutboxes(ctx, f.store.Privacy, problems.outboxes)
	troubledOutboxes := Filter(problems.outboxes, Outbox.needsAttention)

	result := &Result{
		Text:          text,
		History:       history,
		noHistoryText: noHistoryText,
		exactMatch:    exact,
		Resent:        f.readResent(ctx, exact.Changes),
		Unfinished:    unfinished,
		Matches:       matches,
		NotFoundText:  noSearchResultText + maybeDelayedHint(problems.outboxes),
		Lists: Lists{
			Replays:        exact.replays,
			Pauses:         exact.pauses,
			ParkingStats:   exact.parkingStats,
			Missing:        f.missing,
			page:           f.page,
			UncertainCalls: relatedCalls,
			failureGroups:  ungrouped(Filter(problems.failed, related.matchesFailure)),
			Unpublished:    Filter(problems.unpublished, related.matchesUnpublished),
			SetAside:       Filter(problems.setAside, func(m OutboxMessage) bool { return m.mentions(text) }),
			parkedEvents:   relatedParked,
			Outboxes:       Filter(troubledOutboxes, related.matchesOutbox),
		},
		otherOutboxes: Filter(problems.outboxes, func(o Outbox) bool {
			return (o.needsAttention() || o.hasSetAside()) && !related.matchesOutbox(o)
		}),
	}

	for _, failed := range latestPerEvent(finalFailures) {
		result.Lists.FinalFailures = append(result.Lists.FinalFailures, failed.Change)
	}
	result.dropListedChanges()
	f.readLatestChanges(ctx, matches)
	if history != nil {
		history.separateFrom(&result.Lists)
	} else if !exact.exists() && len(problems.dropped) > 0 {
		result.Lists.Dropped = problems.dropped
		result.NotFoundText += maybeDroppedText
	}
	return result
}

// readExactOrCleaned looks up input as an ID, and returns the spelling to use for the rest of the
// search. Surrounding spaces and escape sequences usually come from pasting, but a real ID can have
// them too, so they're removed only if the input matches nothing as it is.
func (f Finder) readExactOrCleaned(ctx context.Context, input string) (string, exactMatch) {
	// An item that someone has just deleted is still the one that's meant, and has an audit record.
	read := func(id string) exactMatch {
		exact := f.readExact(ctx, id)
		exact.Changes = f.ReadChanges(ctx, id, backend.AllShards)
		return exact
	}
	exact := read(input)

	cleaned := display.Unescape(strings.TrimSpace(input))
	if exact.exists() || cleaned == input {
		return input, exact
	}
	return cleaned, read(cleaned)
}

// searchParked returns the parked events that mention text and aren't already part of the exact
// match.
func (f Finder) searchParked(ctx context.Context, text string, exact exactMatch) []ParkedEvent {
	if text == "" {
		return nil
	}

	// The query scans the whole table, which isn't worth it if the user has already found their
	// event.
	isKnownEvent := len(exact.Records) > 0 || len(exact.Parked) > 0
	mayHaveMoreParked := len(exact.Parked) == maxDetailed
	if isKnownEvent && !mayHaveMoreParked {
		return nil
	}

	events := f.readParkedList(ctx, parking.Query{Search: text})
	return slices.DeleteFunc(events, func(e ParkedEvent) bool {
		return slices.ContainsFunc(exact.Parked, func(shown ParkedEvent) bool { return shown.ID == e.ID })
	})
}

// readUnfinished returns the handlers on the event's topic that have no trace of the event. Without
// this list, an event that hangs in one handler would look finished.
func (f Finder) readUnfinished(
	ctx context.Context, eventID string, exact exactMatch, relatedParked []ParkedEvent,
) []string {
	topic, hasEvent := eventTraces(eventID, exact, relatedParked)
	if topic == "" || eventID == "" {
		return nil
	}

	listSubscribers := func(ctx context.Context, db backend.Database) ([]string, error) {
		return db.Search.Subscribers(ctx, topic)
	}
	subscriberIDs := readSection(ctx, f.sectionReader, "the subscribers of the topic",
		func(ctx context.Context) ([]string, error) {
			return backend.Gather(ctx, f.store, eventID, listSubscribers)
		})
	return Filter(subscriberIDs, func(id string) bool { return !hasEvent[id] })
}

// eventTraces returns the first known topic of an event, and the set of handlers that have claimed,
// failed or parked it.
func eventTraces(eventID string, exact exactMatch, relatedParked []ParkedEvent) (string, map[string]bool) {
	var topics []string
	hasEvent := make(map[string]bool)

	for _, record := range exact.Records {
		topics = append(topics, TopicOf(record))
		hasEvent[record.SubscriberID] = true
	}
	for _, failed := range exact.Failed {
		topics = append(topics, failed.Topic)
		hasEvent[failed.SubscriberID] = true
	}
	for _, e := range slices.Concat(exact.Parked, relatedParked) {
		if e.EventID == eventID {
			topics = append(topics, e.Topic)
			hasEvent[e.SubscriberID] = true
		}
	}

	return cmp.Or(topics...), hasEvent
}

// relatedFilter selects the problems that mention a search text. It leaves out those whose ID is
// exactly the text, because the search already shows them in detail.
type relatedFilter struct {
	text string

	// mention is what a related problem contains.
	mention string
}

// newRelatedFilter looks for a known call as errors quote it, so that the page of pay/Q-1 doesn't
// list the events of pay/Q-10.
func newRelatedFilter(text string, exact exactMatch) relatedFilter {
	if exact.IsCall() {
		return relatedFilter{text: text, mention: strconv.Quote(text)}
	}
	return relatedFilter{text: text, mention: text}
}

func (r relatedFilter) matchesCall(c Call) bool {
	return r.matches(c.String())
}

// matchesFailure also accepts the full ID of the failure's group.
func (r relatedFilter) matchesFailure(f Failure) bool {
	return f.Group == r.text || r.matches(f.EventID, f.SubscriberID, f.Error)
}

func (r relatedFilter) matchesFinalFailure(f FinalFailure) bool {
	return r.matches(f.EventID, f.SubscriberID, f.Position)
}

func (r relatedFilter) matchesUnpublished(e idempotency.UnpublishedEvent) bool {
	return r.matches(e.EventID, e.SubscriberID)
}

// matchesOutbox reports whether the outbox's first message has the text in its ID. An exact match
// counts too, since nothing else in the result shows that message.
func (r relatedFilter) matchesOutbox(o Outbox) bool {
	return r.text != "" && o.First != nil && strings.Contains(o.First.ID(), r.text)
}

func (r relatedFilter) matches(id string, otherFields ...string) bool {
	if r.text == "" || id == r.text {
		return false
	}

	containsText := func(field string) bool { return strings.Contains(field, r.mention) }
	return containsText(id) || slices.ContainsFunc(otherFields, containsText)
}
