package report

import (
	"context"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// An event whose OnFinalFailure callback has committed has an ordinary claim. Only its record in the
// audit log shows that it failed.

const (
	// A search looks for its text in this many of each handler's latest final failures.
	searchAuditDepth = 1000

	// finalFailuresTimeout bounds a search's queries for all handlers together.
	finalFailuresTimeout = time.Second
)

// searchFinalFailures returns the latest final failures that mention a search text, unless their
// events have been finished again. It skips them if another section has failed.
func (r *sectionReader) searchFinalFailures(ctx context.Context, related relatedFilter) []FinalFailure {
	if len(r.missing) > 0 {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, finalFailuresTimeout)
	defer cancel()

	// The search's other sections report it if the claims or the audit log can't be read.
	stats, _ := r.store.Stats(ctx)

	var found []FinalFailure
	for _, sub := range subscribersIn(stats) {
		failures, _ := readFinalFailures(ctx, r.store, sub.SubscriberID, time.Time{}, searchAuditDepth)
		found = append(found, Filter(latestPerEvent(failures), related.matchesFinalFailure)...)
	}
	_ = loadFinalStates(ctx, r.store, found)

	found = slices.DeleteFunc(found, FinalFailure.isFinished)
	slices.SortStableFunc(found, newestFailureFirst)
	return FirstPage(found)
}

// findFinalFailures returns the failures that left any of a few claims.
func findFinalFailures(ctx context.Context, store backend.Reader, claims []*idempotency.Record) ([]FinalFailure, error) {
	var eventIDs []string
	for _, claim := range claims {
		eventIDs = append(eventIDs, claim.EventID)
	}

	find := func(ctx context.Context, db backend.Database) ([]audit.Change, error) {
		return db.Audit.FindFinalFailures(ctx, eventIDs)
	}
	records, err := backend.Gather(ctx, store, backend.AllShards, find)

	var failures []FinalFailure
	for _, claim := range claims {
		if record := FinalFailureOf(claim, records); record != nil {
			failures = append(failures, FinalFailure{Change: *record, State: FinalStateFailed})
		}
	}
	return failures, err
}

// IsFinalFailureClaim only decides on a message's wording, so it does without the audit log after an
// error.
func IsFinalFailureClaim(ctx context.Context, store backend.Reader, claim *idempotency.Record) bool {
	failures, _ := findFinalFailures(ctx, store, []*idempotency.Record{claim})
	return len(failures) > 0
}

func newestFailureFirst(a, b FinalFailure) int {
	return newestChangeFirst(a.Change, b.Change)
}

// FinalFailureOf returns the record of the failure that left a claim, or nil if the claim came about
// in another way. An older record belongs to a claim that has since been deleted.
func FinalFailureOf(claim *idempotency.Record, records []audit.Change) *audit.Change {
	for _, record := range records {
		isSameEvent := record.SubscriberID == claim.SubscriberID && record.EventID == claim.EventID
		if isSameEvent && IsFinalFailure(record) && finalStateOf(claim, record.ChangedAt) == FinalStateFailed {
			return &record
		}
	}
	return nil
}

// FinalFailureReason replaces [ClaimReason] for a claim that [FinalFailureOf] has a record for.
func FinalFailureReason(record *audit.Change) string {
	return "the event failed " + display.Ago(record.ChangedAt) + " and its OnFinalFailure callback ran"
}
