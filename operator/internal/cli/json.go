package cli

import (
	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
	"github.com/watermill-idempotency/idempotency/parking"
)

// statusJSON is the output of status --json. Scripts depend on its JSON names, and on those of the
// types that it contains.
type statusJSON struct {
	Problems           []report.Problem               `json:"Problems"`
	IsIncomplete       bool                           `json:"IsIncomplete,omitempty"`
	Floods             []report.Flood                 `json:"Floods,omitempty"`
	FinalFailures      []audit.Change                 `json:"FinalFailures,omitempty"`
	UncertainCalls     []report.Call                  `json:"UncertainCalls"`
	Failed             []report.Failure               `json:"Failed"`
	Unpublished        []idempotency.UnpublishedEvent `json:"Unpublished"`
	Subscribers        []report.Subscriber            `json:"Subscribers"`
	Replays            []report.Replay                `json:"Replays,omitempty"`
	Pauses             []report.PausedHandler         `json:"Pauses,omitempty"`
	LeftoverTriggers   []report.LeftoverTrigger       `json:"LeftoverTriggers,omitempty"`
	Dropped            []report.Failure               `json:"Dropped,omitempty"`
	Parking            []parking.Stats                `json:"Parking,omitempty"`
	ParkedGroups       []report.ParkedGroup           `json:"ParkedGroups,omitempty"`
	Outboxes           []report.Outbox                `json:"Outboxes,omitempty"`
	SetAside           []report.OutboxMessage         `json:"SetAside,omitempty"`
	HasForbiddenOutbox bool                           `json:"HasClosedOutbox,omitempty"`
	CallRecords        int64                          `json:"CallRecords,omitempty"`
	Missing            []string                       `json:"Missing"`
	Database           string                         `json:"Database,omitempty"`
	FlowError          string                         `json:"FlowError,omitempty"`
	RateError          string                         `json:"RateError,omitempty"`
}

func newStatusJSON(s *report.Status, database string, callRecords int64) statusJSON {
	var missing []string
	for _, section := range s.Missing {
		missing = append(missing, section.String())
	}

	return statusJSON{
		Problems:           emptyIfNil(s.Problems()),
		IsIncomplete:       s.IsIncomplete(),
		Floods:             s.Floods,
		FinalFailures:      s.FinalFailures,
		UncertainCalls:     emptyIfNil(s.UncertainCalls),
		Failed:             emptyIfNil(s.Failed),
		Unpublished:        emptyIfNil(s.Unpublished),
		Subscribers:        emptyIfNil(s.Subscribers),
		Replays:            s.Replays,
		Pauses:             s.Pauses,
		LeftoverTriggers:   s.LeftoverTriggers,
		Dropped:            s.Dropped,
		Parking:            s.ParkingStats,
		ParkedGroups:       s.ParkedGroups,
		Outboxes:           s.Outboxes,
		SetAside:           s.SetAside,
		HasForbiddenOutbox: s.HasForbiddenOutbox,
		CallRecords:        callRecords,
		Missing:            missing,
		Database:           database,
		FlowError:          s.FlowError,
		RateError:          s.RateError,
	}
}

// entryJSON is one item in the JSON output of a lookup or an export. Kind says which of the
// pointers is set.
//
// Only a processed event has its fields at the top level, because scripts take a SubscriberID there
// as proof that the event was processed. A final failure has them too, as it has in every release,
// and like a processed event it needs no further delivery.
type entryJSON struct {
	Kind string `json:"Kind"`
	*idempotency.Record
	Discarded *idempotency.Record   `json:"Discarded,omitempty"`
	Failed    *report.Failure       `json:"Failed,omitempty"`
	Parked    *report.ParkedEvent   `json:"Parked,omitempty"`
	Call      *report.Call          `json:"Call,omitempty"`
	Outbox    *report.OutboxMessage `json:"Outbox,omitempty"`
	History   *report.History       `json:"History,omitempty"`
	Changes   []audit.Change        `json:"Changes,omitempty"`

	IsFinalFailure bool `json:"IsFinalFailure,omitempty"`
}

func newEntriesJSON(result *report.Result) []entryJSON {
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
		if final := report.FinalFailureOf(record, result.Changes); final != nil {
			entry = finalFailureJSON(record, final)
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
	if result.History != nil {
		entries = append(entries, entryJSON{Kind: "history", History: result.History})
	}
	return emptyIfNil(entries)
}

func finalFailureJSON(claim *idempotency.Record, final *audit.Change) entryJSON {
	failed := report.NewFailure(idempotency.FailedEvent{
		Key:      claim.Key,
		Topic:    claim.Topic,
		Outcome:  idempotency.Failed,
		Error:    final.Position,
		FailedAt: final.ChangedAt,
		Times:    1,
	})
	return entryJSON{Kind: "failed", Record: claim, Failed: &failed, IsFinalFailure: true}
}

// emptyIfNil makes an empty list encode as [] rather than null.
func emptyIfNil[T any](items []T) []T {
	if items == nil {
		return []T{}
	}
	return items
}
