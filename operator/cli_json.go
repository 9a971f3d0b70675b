package operator

import (
	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/parking"
)

// statusJSON is the output of status --json. Scripts depend on its field names, and on those of the
// types that it contains. HasClosedOutbox means that the database role may not read an outbox.
type statusJSON struct {
	UncertainCalls  []call
	Failed          []failure
	Unpublished     []idempotency.UnpublishedEvent
	Subscribers     []subscriber
	Pauses          []pausedHandler `json:",omitempty"`
	Dropped         []failure       `json:",omitempty"`
	Parking         []parking.Stats `json:",omitempty"`
	ParkedGroups    []parkedGroup   `json:",omitempty"`
	Outboxes        []outbox        `json:",omitempty"`
	HasClosedOutbox bool            `json:",omitempty"`
	Missing         []string
	Database        string `json:",omitempty"`
	FlowError       string `json:",omitempty"`
}

func newStatusJSON(s *status, database string) statusJSON {
	return statusJSON{
		UncertainCalls:  emptyIfNil(s.uncertainCalls),
		Failed:          emptyIfNil(s.failed),
		Unpublished:     emptyIfNil(s.unpublished),
		Subscribers:     emptyIfNil(s.Subscribers),
		Pauses:          s.Pauses,
		Dropped:         s.Dropped,
		Parking:         s.parkingStats,
		ParkedGroups:    s.parkedGroups,
		Outboxes:        s.Outboxes,
		HasClosedOutbox: s.hasForbiddenOutbox,
		Missing:         s.Missing,
		Database:        database,
		FlowError:       s.FlowError,
	}
}

// entryJSON is one item in the JSON output of a lookup or an export. Kind says which of the
// pointers is set.
//
// Only a processed event has its fields at the top level, because scripts take a SubscriberID there
// as proof that the event was processed.
type entryJSON struct {
	Kind string
	*idempotency.Record
	Discarded *idempotency.Record `json:",omitempty"`
	Failed    *failure            `json:",omitempty"`
	Parked    *parkedEvent        `json:",omitempty"`
	Call      *call               `json:",omitempty"`
	Outbox    *outboxMessage      `json:",omitempty"`
	Changes   []audit.Change      `json:",omitempty"`
}

func newEntriesJSON(result *lookupResult) []entryJSON {
	// The audit records of calls and outbox messages don't belong to a handler.
	const noHandler = ""

	changes := make(map[string][]audit.Change)
	for _, record := range result.Changes {
		changes[record.SubscriberID] = append(changes[record.SubscriberID], record)
	}

	var entries []entryJSON
	for _, record := range result.Records {
		entry := entryJSON{Kind: "processed", Record: record}
		if parking.IsDiscarded(record) {
			entry = entryJSON{Kind: "discarded", Discarded: record}
		}
		entry.Changes = changes[record.SubscriberID]
		entries = append(entries, entry)
	}
	for _, event := range result.Failed {
		entries = append(entries, entryJSON{Kind: "failed", Failed: &event, Changes: changes[event.SubscriberID]})
	}
	for _, event := range result.Parked {
		entries = append(entries, entryJSON{Kind: "parked", Parked: &event, Changes: changes[event.SubscriberID]})
	}
	for _, c := range result.Calls {
		entries = append(entries, entryJSON{Kind: "call", Call: &c, Changes: changes[noHandler]})
	}
	if result.OutboxMessage != nil {
		entries = append(entries, entryJSON{Kind: "outbox", Outbox: result.OutboxMessage, Changes: changes[noHandler]})
	}
	return emptyIfNil(entries)
}

// emptyIfNil makes an empty list encode as [] rather than null.
func emptyIfNil[T any](items []T) []T {
	if items == nil {
		return []T{}
	}
	return items
}
