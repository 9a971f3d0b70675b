package operator

import (
	"context"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// An event whose OnFinalFailure callback has committed has an ordinary claim. Only its record in the
// audit log shows that it failed.

const (
	// finalFailureWindow is how long a final failure stays in the overview.
	finalFailureWindow = 24 * time.Hour

	// The overview reads this many of each handler's latest audit records.
	overviewAuditDepth = 100

	// A search looks for its text in this many of each handler's latest final failures.
	searchAuditDepth = 1000

	// finalFailuresTimeout bounds the queries for all handlers together.
	finalFailuresTimeout = time.Second
)

// readRecentFinalFailures returns the final failures for the overview. They aren't worth waiting
// for if the database has already failed to deliver another section.
func (r *sectionReader) readRecentFinalFailures(ctx context.Context, subscribers []subscriber) []audit.Change {
	if len(r.missing) > 0 {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, finalFailuresTimeout)
	defer cancel()

	failures := listFinalFailures(ctx, r.store, subscribers, overviewAuditDepth)
	isRecent := func(record audit.Change) bool { return time.Since(record.ChangedAt) < finalFailureWindow }
	return firstPage(filter(failures, isRecent))
}

// searchFinalFailures returns the latest final failures that mention a search text, unless their
// events have been finished again. Like the overview, it skips them if another section has failed.
func (r *sectionReader) searchFinalFailures(ctx context.Context, related relatedFilter) []finalFailure {
	if len(r.missing) > 0 {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, finalFailuresTimeout)
	defer cancel()

	// The search's other sections report it if the claims or the audit log can't be read.
	stats, _ := r.store.Stats(ctx)

	var found []finalFailure
	for _, sub := range subscribersIn(stats) {
		failures, _ := readFinalFailures(ctx, r.store, sub.SubscriberID, time.Time{}, searchAuditDepth)
		found = append(found, filter(latestPerEvent(failures), related.matchesFinalFailure)...)
	}
	_ = loadFinalStates(ctx, r.store, found)

	found = slices.DeleteFunc(found, finalFailure.isFinished)
	slices.SortStableFunc(found, newestFailureFirst)
	return firstPage(found)
}

// findFinalFailures returns the failures that left any of a few claims.
func findFinalFailures(ctx context.Context, store Store, claims []*idempotency.Record) ([]finalFailure, error) {
	var eventIDs []string
	for _, claim := range claims {
		eventIDs = append(eventIDs, claim.EventID)
	}

	find := func(ctx context.Context, db stores.Database) ([]audit.Change, error) {
		return db.Audit.FindFinalFailures(ctx, eventIDs)
	}
	records, err := stores.Gather(ctx, store, allShards, find)

	var failures []finalFailure
	for _, claim := range claims {
		if record := finalFailureOf(claim, records); record != nil {
			failures = append(failures, finalFailure{Change: *record, State: finalStateFailed})
		}
	}
	return failures, err
}

func newestFailureFirst(a, b finalFailure) int {
	return newestChangeFirst(a.Change, b.Change)
}

// listFinalFailures returns the final failures that it can read, newest first. They need no action,
// so a slow or locked audit log mustn't change the exit code of the status command.
func listFinalFailures(ctx context.Context, store Store, subscribers []subscriber, depth int) []audit.Change {
	var failures []audit.Change
	for _, sub := range subscribers {
		records, _ := listChanges(ctx, store, sub.SubscriberID, depth)
		failures = append(failures, filter(records, isFinalFailure)...)
	}

	slices.SortStableFunc(failures, newestChangeFirst)
	return failures
}

func isFinalFailure(record audit.Change) bool {
	return record.Action == audit.FinalFailure
}

// finalFailureOf returns the record of the failure that left a claim, or nil if the claim came about
// in another way. An older record belongs to a claim that has since been deleted.
func finalFailureOf(claim *idempotency.Record, records []audit.Change) *audit.Change {
	for _, record := range records {
		isSameEvent := record.SubscriberID == claim.SubscriberID && record.EventID == claim.EventID
		if isSameEvent && isFinalFailure(record) && finalStateOf(claim, record.ChangedAt) == finalStateFailed {
			return &record
		}
	}
	return nil
}

// finalFailureReason replaces [claimReason] for a claim that [finalFailureOf] has a record for.
func finalFailureReason(record *audit.Change) string {
	return "the event failed " + display.Ago(record.ChangedAt) + " and its OnFinalFailure callback ran"
}
