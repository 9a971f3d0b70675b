package operator

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/parking"
)

// noPayload is the payload limit that leaves a message's contents unread.
const noPayload = 0

// finder runs one lookup for the CLI or the web UI. Lookups don't fail: any errors are part of the
// result. They accumulate in the shared [sectionReader], so each lookup needs a new finder.
type finder struct {
	*sectionReader

	// page is the requested page of the result's lists, counting from 1.
	page int

	// payloadBytes is how much of a stored message to read.
	payloadBytes int
}

func newFinder(store reader, page, payloadBytes int) finder {
	return finder{
		sectionReader: &sectionReader{store: store},
		page:          page,
		payloadBytes:  payloadBytes,
	}
}

// lookupExact finds only the event or call with exactly this ID. Unlike [finder.search], it doesn't
// clean up the ID or add partial matches.
func (f finder) lookupExact(ctx context.Context, id string) *lookupResult {
	exact := f.readExact(ctx, id)

	// A call's audit records are in the shard of its operation key.
	routingID := id
	if len(exact.Calls) > 0 {
		routingID = exact.Calls[0].Key
	}
	exact.Changes = f.readChanges(ctx, id, routingID)

	return &lookupResult{
		Text:       id,
		exactMatch: exact,
		Lists:      lists{page: firstPageNumber, Missing: f.missing},
	}
}

// lookupParked finds a parked event by its number, which works even if its event ID is missing or
// shared. If no event has that number, it tries each of fallbackEventIDs. Only a match by number
// includes audit records.
func (f finder) lookupParked(ctx context.Context, numberText string, fallbackEventIDs ...string) *lookupResult {
	var exact exactMatch
	if number := parseNumber(numberText); number > 0 {
		exact.parkedMatch = f.readParkedMatch(ctx, parking.Query{ID: number})
	}

	title := "Parked event " + numberText
	if len(exact.Parked) > 0 {
		eventID := exact.Parked[0].EventID
		title = eventID
		exact.Changes = f.readChanges(ctx, eventID, eventID)
	} else {
		exact.parkedMatch = f.readFirstParkedMatch(ctx, fallbackEventIDs)
	}

	return &lookupResult{
		Text:       title,
		exactMatch: exact,
		Lists: lists{
			page:         firstPageNumber,
			Pauses:       exact.pauses,
			parkingStats: exact.parkingStats,
			Missing:      f.missing,
		},
		notFoundText: "No matching parked event was found. It may have been processed or discarded.",
	}
}

// readFirstParkedMatch returns the parked events for the first of eventIDs that has any.
func (f finder) readFirstParkedMatch(ctx context.Context, eventIDs []string) parkedMatch {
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

// lookupGroup finds a handler's failed and parked events that belong to one error group.
func (f finder) lookupGroup(ctx context.Context, nameOrID, groupID string) *lookupResult {
	failed := readSection(ctx, f.sectionReader, "failed events", func(ctx context.Context) (failureGroup, error) {
		return findFailureGroup(ctx, f.store, nameOrID, groupID, maxItems)
	})
	parked := readParkingSection(ctx, f.sectionReader, "the group",
		func(ctx context.Context, table parkingTable) (*parkedGroup, error) {
			return findParkedGroup(ctx, table, nameOrID, groupID)
		})

	var members []parkedEvent
	if parked != nil {
		members = f.readParkedList(ctx, parking.Query{Name: parked.Name, Group: groupID})
	}

	// ParkedGroup and FailedGroup are shown as summaries, while Lists has a row for each member.
	return &lookupResult{
		Text:        nameOrID,
		ParkedGroup: parked,
		FailedGroup: failed,
		Lists:       lists{page: f.page, failureGroups: ungrouped(failed), parkedEvents: members, Missing: f.missing},
		notFoundText: "This handler has no group with that ID. " +
			"The group's events may have been processed, discarded or dismissed.",
	}
}

// lookupHandler finds a handler's pause and audit records.
func (f finder) lookupHandler(ctx context.Context, subscriberID string) *lookupResult {
	pauses := f.readPauses(ctx, subscriberID)

	// The extra record reveals whether there is another page.
	limit := f.page*perPage + 1
	changes := readSection(ctx, f.sectionReader, changesSection, func(ctx context.Context) ([]audit.Change, error) {
		return listChanges(ctx, f.store, subscriberID, limit)
	})

	return &lookupResult{
		Text:         subscriberID,
		IsHandler:    true,
		Lists:        lists{page: f.page, Pauses: pauses, changes: changes, Missing: f.missing},
		notFoundText: noChangesText,
	}
}

// lookupOutboxMessage finds a message in an outbox, or the outbox's first message if numberText is
// empty.
func (f finder) lookupOutboxMessage(ctx context.Context, name, numberText string) *lookupResult {
	msg := readSection(ctx, f.sectionReader, "the outbox", func(ctx context.Context) (*outboxMessage, error) {
		return findOutboxMessage(ctx, f.store, name, numberText, f.payloadBytes)
	})

	result := &lookupResult{
		Text:          name,
		OutboxMessage: msg,
		Lists:         lists{page: firstPageNumber, Missing: f.missing},
		notFoundText: "No matching message was found. " +
			"Either it has been published or discarded, or the outbox name is wrong.",
	}

	if msg == nil && len(f.missing) == 0 {
		// This only adds a hint, so trouble with some other outbox doesn't fail the lookup.
		boxes, _ := queryWithTimeout(ctx, sectionTimeout, func(ctx context.Context) (outboxList, error) {
			return listOutboxes(ctx, f.store)
		})
		result.notFoundText += maybeDelayedHint(boxes.readable)
	}
	return result
}

// readParkedList reads parked events up to the requested page. It reads enough extra events to
// reveal whether there is another page, even after a search has removed those that it shows in
// detail.
func (f finder) readParkedList(ctx context.Context, query parking.Query) []parkedEvent {
	query.Limit = min(f.page*perPage+maxDetailed+1, maxParked)

	return readParkingSection(ctx, f.sectionReader, "parked events",
		func(ctx context.Context, table parkingTable) ([]parkedEvent, error) {
			return listParked(ctx, table, query)
		})
}

// readPauses returns the pauses of the given handlers, without duplicates.
func (f finder) readPauses(ctx context.Context, subscriberIDs ...string) []pausedHandler {
	var pauses []pausedHandler
	for _, subscriberID := range subscriberIDs {
		if containsPause(pauses, subscriberID) || !isStorable(subscriberID) {
			continue
		}

		paused := readSection(ctx, f.sectionReader, "the pause", func(ctx context.Context) (*pausedHandler, error) {
			return findPause(ctx, f.store, subscriberID)
		})
		if paused != nil {
			pauses = append(pauses, *paused)
		}
	}
	return pauses
}
