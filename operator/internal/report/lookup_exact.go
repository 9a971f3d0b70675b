package report

import (
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	// maxDetailed is how many parked events one lookup shows in full.
	maxDetailed = 5

	// maxChanges is how many audit records a lookup reads for one event or call.
	maxChanges = 100

	changesSection = "changes by people"
)

// exactMatch is everything that is stored under one event ID or call ID, across all handlers.
type exactMatch struct {
	parkedMatch

	Records []*idempotency.Record
	Failed  []Failure
	Calls   []Call
	Changes []audit.Change

	// OrderingKeys lead to the histories that the above are part of. It's empty if payloads are hidden.
	OrderingKeys []string
}

func (m exactMatch) exists() bool {
	return len(m.Parked) > 0 || len(m.Records) > 0 || len(m.Failed) > 0 || len(m.Calls) > 0 || len(m.Changes) > 0
}

// NotExecutedAction is the action in the audit log that deletes a call's record.
const NotExecutedAction = "not-executed"

// IsCall reports whether the ID is that of a call, even one that's been marked as not executed.
func (m exactMatch) IsCall() bool {
	isDeletion := func(record audit.Change) bool { return record.Action == NotExecutedAction }
	return len(m.Calls) > 0 || slices.ContainsFunc(m.Changes, isDeletion)
}

// parkedMatch holds parked events with their details. It includes the state of their handlers,
// which may explain why the events aren't being retried.
type parkedMatch struct {
	Parked  []ParkedEvent
	pauses  []PausedHandler
	replays []Replay

	// parkingStats has only the fields that [Lists.ParkingWarnings] needs.
	parkingStats []parking.Stats
}

// readExact reads everything stored under id except for the audit records, which
// [Finder.ReadChanges] reads. An empty id finds the failures of messages that had no event ID.
func (f Finder) readExact(ctx context.Context, id string) exactMatch {
	var match exactMatch
	if !backend.IsStorable(id) {
		return match
	}

	// Parked events must be read before claims. An event gets its claim before it leaves the
	// parking table, so in this order a concurrent retry can't hide it from both queries.
	if id != "" {
		match.parkedMatch = f.readParkedMatch(ctx, parking.Query{EventID: id})
	}
	match.Records = f.readClaims(ctx, id)
	match.Failed = f.readFailures(ctx, id)
	match.Calls = readSection(ctx, f.sectionReader, "the call", func(ctx context.Context) ([]Call, error) {
		return findCalls(ctx, f.store, id)
	})

	if !f.store.HidesPayloads {
		match.OrderingKeys = match.recordedKeys()
	}
	return match
}

func (m exactMatch) recordedKeys() []string {
	var keys []string
	for _, record := range m.Records {
		keys = append(keys, record.OrderingKey)
	}
	for _, failure := range m.Failed {
		keys = append(keys, failure.OrderingKey)
	}
	for _, call := range m.Calls {
		keys = append(keys, call.OrderingKey)
	}

	slices.Sort(keys)
	return Filter(slices.Compact(keys), func(key string) bool { return key != "" })
}

func (f Finder) readParkedMatch(ctx context.Context, query parking.Query) parkedMatch {
	events := readParkingSection(ctx, f.sectionReader, "the parked event",
		func(ctx context.Context, table backend.ParkingTable) ([]ParkedEvent, error) {
			return f.listParkedInDetail(ctx, table, query)
		})
	if len(events) == 0 {
		return parkedMatch{}
	}

	var subscriberIDs, names []string
	for _, e := range events {
		subscriberIDs = append(subscriberIDs, e.SubscriberID)
		names = append(names, e.Name)
	}

	pauses := f.readPauses(ctx, subscriberIDs...)
	allTotals := readParkingSection(ctx, f.sectionReader, "the number of parked events",
		func(ctx context.Context, table backend.ParkingTable) ([]parked.Totals, error) {
			return table.Totals(ctx)
		})

	match := parkedMatch{Parked: events, pauses: pauses, replays: f.readReplays(ctx, pauses)}
	for _, t := range allTotals {
		if slices.Contains(names, t.Name) {
			stats := parking.Stats{Name: t.Name, Events: t.Events, IsServed: t.IsServed, IsFull: t.IsFull}
			match.parkingStats = append(match.parkingStats, stats)
		}
	}
	return match
}

// listParkedInDetail returns the matching events even if some of their details can't be read.
func (f Finder) listParkedInDetail(
	ctx context.Context, table backend.ParkingTable, query parking.Query,
) ([]ParkedEvent, error) {
	query.Limit = maxDetailed
	events, err := ListParked(ctx, table, query)
	if err != nil {
		return events, err
	}

	for i := range events {
		e := &events[i]
		e.Call, e.callAdvice = explainCall(ctx, f.store, e.namedCall, e.Error)
		if err := e.LoadNeighbors(ctx, table); err != nil {
			return events, err
		}
	}

	if f.payloadBytes == NoPayload {
		return events, nil
	}
	return events, LoadContents(ctx, table, events, f.payloadBytes)
}

// readClaims returns an event's claims, leaving out those that only store a pause.
func (f Finder) readClaims(ctx context.Context, eventID string) []*idempotency.Record {
	records := readSection(ctx, f.sectionReader, "the event", func(ctx context.Context) ([]*idempotency.Record, error) {
		return f.store.Find(ctx, eventID)
	})
	if f.store.HidesPayloads {
		for _, record := range records {
			record.Fingerprint = nil
		}
	}
	return Filter(records, func(record *idempotency.Record) bool { return !pause.Owns(record.SubscriberID) })
}

func (f Finder) readFailures(ctx context.Context, eventID string) []Failure {
	return readSection(ctx, f.sectionReader, "the event's error", func(ctx context.Context) ([]Failure, error) {
		entries, err := ListFailures(ctx, f.store, eventID, MaxItems)

		var failed []Failure
		for _, entry := range entries {
			// The store takes an empty event ID to mean all events.
			isOtherEvent := eventID == "" && entry.EventID != ""
			if isOtherEvent || entry.IsOverflow() {
				continue
			}

			entry.Call, entry.callAdvice = explainCall(ctx, f.store, entry.Call, entry.Error)
			failed = append(failed, entry)
		}
		return failed, err
	})
}
