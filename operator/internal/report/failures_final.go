package report

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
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
func findFinalFailures(
	ctx context.Context, store backend.Reader, claims []*idempotency.Record,
) ([]FinalFailure, error) {
	var eventIDs []string
	for _, claim := range claims {
		eventIDs = append(eventIDs, claim.EventID)
	}

	find := func(ctx context.Context, db backend.Database) ([]audit.Change, error) {
		return db.Audit.FindFinalFailures(ctx, eventIDs)
	}
	records, err := backend.Gather(ctx, store, backend.AllShards, find)
	hideFinalErrors(store.Privacy, records)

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

// FinalState says what has become of an event since its final failure. The values appear in the
// CLI's output.
type FinalState string

const (
	// FinalStateFailed means that the failure's claim is still there, so redeliveries are skipped.
	FinalStateFailed FinalState = "failed"

	// FinalStateForgotten means that the claim is gone, and the event is waiting for a redelivery.
	FinalStateForgotten FinalState = "forgotten"

	// FinalStateProcessed means that the event has a newer claim than the failure's.
	FinalStateProcessed FinalState = "processed"

	// FinalStateDiscarded means the same, except that the claim is from a discard or a skip.
	FinalStateDiscarded FinalState = "discarded"
)

// FinalFailure is the audit record of an event whose OnFinalFailure callbacks have committed.
type FinalFailure struct {
	audit.Change

	// State is empty unless [loadFinalStates] could determine it.
	State FinalState `json:",omitempty"`

	// claim is the event's current claim, if [loadFinalStates] found one.
	claim locatedClaim
}

// locatedClaim is a claim along with the name of the shard that holds it.
type locatedClaim struct {
	*idempotency.Record
	shard string
}

// isFinished reports whether the event is known to have been processed or discarded since.
func (f FinalFailure) isFinished() bool {
	return f.State == FinalStateProcessed || f.State == FinalStateDiscarded
}

func (f FinalFailure) key() idempotency.Key {
	return idempotency.Key{SubscriberID: f.SubscriberID, EventID: f.EventID}
}

// readFinalFailures returns up to limit of a handler's final failures since a time, newest first.
// An event appears once for each time that it has failed; see [latestPerEvent]. If a shard is down,
// it returns the other shards' failures along with the error.
func readFinalFailures(
	ctx context.Context, store backend.Reader, subscriberID string, since time.Time, limit int,
) ([]FinalFailure, error) {
	list := func(ctx context.Context, db backend.Database) ([]audit.Change, error) {
		return db.Audit.ListFinalFailures(ctx, subscriberID, since, limit)
	}
	records, err := backend.Gather(ctx, store, backend.AllShards, list)
	slices.SortStableFunc(records, newestChangeFirst)
	hideFinalErrors(store.Privacy, records)

	var failures []FinalFailure
	for _, record := range records[:min(limit, len(records))] {
		failures = append(failures, FinalFailure{Change: record})
	}
	return failures, err
}

// CountFinalFailures counts a handler's events that have failed for good since a time. It stops at
// [MaxItems].
func CountFinalFailures(ctx context.Context, store backend.Reader, subscriberID string, since time.Time) (int, error) {
	failures, err := readFinalFailures(ctx, store, subscriberID, since, MaxItems)
	return len(latestPerEvent(failures)), err
}

// latestPerEvent returns the latest failure of each event. Each handler's failures must be ordered
// newest first.
func latestPerEvent(failures []FinalFailure) []FinalFailure {
	var latest []FinalFailure
	isSeen := make(map[idempotency.Key]bool)
	for _, failed := range failures {
		if !isSeen[failed.key()] {
			isSeen[failed.key()] = true
			latest = append(latest, failed)
		}
	}
	return latest
}

// loadFinalStates sets the state of each failure. An event's failures all get the state of its
// latest one. After an error, the events whose claims weren't found have no state, because their
// claims may be on the shard that failed.
func loadFinalStates(ctx context.Context, store backend.Reader, failures []FinalFailure) error {
	lastFailedAt := make(map[idempotency.Key]time.Time)
	eventIDs := make(map[string][]string) // by subscriber ID
	for _, failed := range failures {
		previous, isSeen := lastFailedAt[failed.key()]
		if !isSeen {
			eventIDs[failed.SubscriberID] = append(eventIDs[failed.SubscriberID], failed.EventID)
		}
		if failed.ChangedAt.After(previous) {
			lastFailedAt[failed.key()] = failed.ChangedAt
		}
	}

	claims, err := lookUpClaims(ctx, store, eventIDs)

	for i := range failures {
		key := failures[i].key()
		if err == nil || claims[key].Record != nil {
			failures[i].claim = claims[key]
			failures[i].State = finalStateOf(claims[key].Record, lastFailedAt[key])
		}
	}
	return err
}

// lookUpClaims returns the claims of the events that eventIDs lists for each subscriber ID.
func lookUpClaims(
	ctx context.Context, store backend.Reader, eventIDs map[string][]string,
) (map[idempotency.Key]locatedClaim, error) {
	// A shard has only a few seconds for each request.
	const eventsPerRequest = 5000

	claims := make(map[idempotency.Key]locatedClaim)
	var firstErr error
	for subscriberID, ids := range eventIDs {
		for batch := range slices.Chunk(ids, eventsPerRequest) {
			lookUp := func(ctx context.Context, db backend.Database) ([]locatedClaim, error) {
				records, err := db.Queries.LookupAll(ctx, subscriberID, batch)

				var found []locatedClaim
				for _, record := range records {
					found = append(found, locatedClaim{Record: record, shard: db.Shard})
				}
				return found, err
			}
			found, err := backend.Gather(ctx, store, backend.AllShards, lookUp)
			firstErr = cmp.Or(firstErr, err)

			for _, claim := range found {
				claims[claim.Key] = claim
			}
		}
	}
	return claims, firstErr
}

// finalStateOf compares an event's claim, which may be nil, with the time of its latest final
// failure. A failure is recorded after its claim has committed, so a later claim is a new one.
func finalStateOf(claim *idempotency.Record, failedAt time.Time) FinalState {
	switch {
	case claim == nil:
		return FinalStateForgotten
	case parking.IsDiscarded(claim):
		return FinalStateDiscarded
	case claim.ClaimedAt.After(failedAt):
		return FinalStateProcessed
	default:
		return FinalStateFailed
	}
}

// ClaimsIn returns those of the failures' claims that a shard holds.
func ClaimsIn(shard string, failures []FinalFailure) []*idempotency.Record {
	var claims []*idempotency.Record
	for _, failed := range failures {
		if failed.claim.shard == shard {
			claims = append(claims, failed.claim.Record)
		}
	}
	return claims
}

// ReadFailedEvents returns the latest failure of each event that has failed for good since a time,
// with its state. It returns an error for a subscriber ID that the database doesn't know.
func ReadFailedEvents(
	ctx context.Context, store backend.Reader, subscriberID string, since time.Time,
) ([]FinalFailure, error) {
	return backend.QueryWithTimeout(ctx, ExportTimeout, func(ctx context.Context) ([]FinalFailure, error) {
		failures, readErr := readFinalFailures(ctx, store, subscriberID, since, NoRowLimit)
		if len(failures) == 0 && readErr == nil {
			return nil, CheckSubscriberExists(ctx, store, subscriberID)
		}

		failures = latestPerEvent(failures)
		loadErr := loadFinalStates(ctx, store, failures)
		return failures, cmp.Or(readErr, loadErr)
	})
}

// InState returns the failures that have the given state.
func InState(failures []FinalFailure, state FinalState) []FinalFailure {
	return Filter(failures, func(failed FinalFailure) bool { return failed.State == state })
}
