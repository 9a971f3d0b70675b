package report

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/search"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	// maxMatches is how many claims, calls and audit records a search lists of each.
	maxMatches = 50

	// quickScanTimeout bounds the scan when there is already an exact match, which is usually all
	// that the user wants.
	quickScanTimeout = 500 * time.Millisecond
)

// PartialMatches holds the claims, calls and audit records whose IDs contain a search text. No index
// helps with such a search, so it scans the tables from newest to oldest until time runs out.
type PartialMatches struct {
	Claims  search.Result[search.Claim]
	Calls   search.Result[search.Call]
	Changes search.Result[search.Change]

	// latest says what was last done to the subjects in Changes, since the scan reads only their IDs.
	latest map[idempotency.Key]*audit.Change
}

// Latest returns the newest audit record for an entry in Changes, or nil if it couldn't be read.
func (m *PartialMatches) Latest(found search.Change) *audit.Change {
	return m.latest[found.Key]
}

// isEmpty is safe to call on a nil pointer.
func (m *PartialMatches) isEmpty() bool {
	return m == nil || len(m.Claims.Found)+len(m.Calls.Found)+len(m.Changes.Found) == 0
}

// Coverage tells the user how far back the scan got, and what it left out.
func (m *PartialMatches) Coverage() string {
	text := "The search for similar IDs covered " + scannedRange(m.Claims, "processed events") + ", " +
		"and " + scannedRange(m.Calls, "calls") + ", but not their payloads, requests or responses."

	if !m.Changes.IsComplete {
		text += " In the audit log, it covered " + scannedRange(m.Changes, "records") + "."
	}
	if !m.Claims.IsComplete || !m.Calls.IsComplete || !m.Changes.IsComplete {
		text += " It ran out of time before it reached the rest. " +
			"To find an older item, enter its full event ID, or the call's name and operation key."
	}
	if m.Claims.HasMore || m.Calls.HasMore || m.Changes.HasMore {
		text += " There are more matches than are shown here, so try a longer search term."
	}
	return text
}

func scannedRange[T search.Match](result search.Result[T], noun string) string {
	if result.IsComplete {
		return "all stored " + noun
	}
	if result.Since.IsZero() {
		return "only some " + noun
	}

	// Times are displayed in whole seconds, and rounding down would overstate what was scanned.
	roundedUp := result.Since.Add(time.Second)
	return "the " + noun + " back to " + display.ExactTime(roundedUp) + " (" + display.Ago(result.Since) + ")"
}

// readPartialMatches scans for IDs that contain text, leaving out what the search already shows.
// elapsed is how long the search has taken so far.
func (f Finder) readPartialMatches(
	ctx context.Context, text string, exact exactMatch, history *History, shownCalls []Call, elapsed time.Duration,
) *PartialMatches {
	if !f.store.HasDatabases() || text == "" {
		return nil
	}

	// Next to an exact match, the scan is only an extra. It gets little time, and neither an error
	// nor an empty result is worth mentioning.
	isExtra := exact.exists() || history != nil
	timeout := fullScanTimeout(elapsed)
	if isExtra {
		timeout = quickScanTimeout
	}

	matches, err := backend.QueryWithTimeout(ctx, timeout, func(ctx context.Context) (*PartialMatches, error) {
		return scanIDs(ctx, f.store, text)
	})
	if err != nil && !isExtra {
		f.reportMissing("IDs that contain the text", err)
	}

	matches.exclude(exact.Records, shownCalls)
	matches.excludeSteps(history)
	matches.excludeChangesTo(text)
	if isExtra && matches.isEmpty() {
		return nil
	}
	return matches
}

// fullScanTimeout returns what is left of [SectionTimeout], but at least half of it. The result is
// rounded because it may appear in an error message.
func fullScanTimeout(elapsed time.Duration) time.Duration {
	return max(SectionTimeout-elapsed, SectionTimeout/2).Round(100 * time.Millisecond)
}

// scanIDs scans the tables concurrently. The result isn't nil, even after an error.
func scanIDs(ctx context.Context, store backend.Reader, text string) (*PartialMatches, error) {
	var (
		matches    PartialMatches
		claimsErr  error
		callsErr   error
		changesErr error
		wg         sync.WaitGroup
	)
	wg.Go(func() {
		matches.Calls, callsErr = scanShards(ctx, store, text, (*search.Searcher).Calls)
	})
	wg.Go(func() {
		matches.Changes, changesErr = scanShards(ctx, store, text, (*search.Searcher).Changes)
	})
	matches.Claims, claimsErr = scanShards(ctx, store, text, (*search.Searcher).Claims)
	wg.Wait()

	return &matches, errors.Join(claimsErr, callsErr, changesErr)
}

// scanShards runs scan on every shard. The merged result covers only the period that all shards
// have covered.
func scanShards[T search.Match](
	ctx context.Context, store backend.Reader, text string,
	scan func(*search.Searcher, context.Context, string, int) (search.Result[T], error),
) (search.Result[T], error) {
	scanOne := func(ctx context.Context, db backend.Database) ([]search.Result[T], error) {
		result, err := scan(db.Search, ctx, text, maxMatches)
		return []search.Result[T]{result}, err
	}

	results, err := backend.Gather(ctx, store, backend.AllShards, scanOne)
	if err != nil {
		// The zero result stands for a shard that didn't respond, and marks the merged result as
		// incomplete.
		results = append(results, search.Result[T]{})
	}
	return search.Merge(text, maxMatches, results...), err
}

// exclude removes the given claims and calls, along with the claims that only store a pause.
func (m *PartialMatches) exclude(records []*idempotency.Record, calls []Call) {
	m.Claims.Found = slices.DeleteFunc(m.Claims.Found, func(found search.Claim) bool {
		if pause.Owns(found.SubscriberID) {
			return true
		}
		return slices.ContainsFunc(records, func(record *idempotency.Record) bool { return record.Key == found.Key })
	})

	m.Calls.Found = slices.DeleteFunc(m.Calls.Found, func(found search.Call) bool {
		return slices.ContainsFunc(calls, func(c Call) bool { return c.CallID == found.CallID })
	})
}

// excludeSteps removes what a history, which may be nil, already shows.
func (m *PartialMatches) excludeSteps(history *History) {
	m.Claims.Found = slices.DeleteFunc(m.Claims.Found, func(found search.Claim) bool {
		return history.has(func(s Step) bool { return s.Progress == ProgressFinished && s.key() == found.Key })
	})
	m.Calls.Found = slices.DeleteFunc(m.Calls.Found, func(found search.Call) bool {
		return history.has(func(s Step) bool { return s.Call == found.String() })
	})
	m.Changes.Found = slices.DeleteFunc(m.Changes.Found, func(found search.Change) bool {
		return history.has(func(s Step) bool { return s.key() == found.Key })
	})
}

// excludeChangesTo removes the audit records of the given events or calls.
func (m *PartialMatches) excludeChangesTo(ids ...string) {
	m.Changes.Found = slices.DeleteFunc(m.Changes.Found, func(found search.Change) bool {
		return slices.Contains(ids, found.EventID)
	})
}

// dropListedChanges removes the matching audit records whose events or calls the result lists anyway.
func (r *Result) dropListedChanges() {
	if r.Matches == nil {
		return
	}

	var ids []string
	for _, claim := range r.Matches.Claims.Found {
		ids = append(ids, claim.EventID)
	}
	for _, call := range r.Matches.Calls.Found {
		ids = append(ids, call.String())
	}
	for _, event := range r.Lists.parkedEvents {
		ids = append(ids, event.EventID)
	}
	for _, failure := range r.Lists.FinalFailures {
		ids = append(ids, failure.EventID)
	}
	r.Matches.excludeChangesTo(ids...)
}

// readLatestChanges prepares [PartialMatches.Latest]. matches may be nil.
func (f Finder) readLatestChanges(ctx context.Context, matches *PartialMatches) {
	if matches == nil {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, SectionTimeout)
	defer cancel()

	// The matches are listed even without their records, so this finder's errors are dropped.
	quiet := NewFinder(f.store, FirstPageNumber, NoPayload)

	matches.latest = make(map[idempotency.Key]*audit.Change)
	for _, found := range matches.Changes.Found {
		records := Filter(quiet.ReadChanges(ctx, found.EventID, backend.AllShards), func(record audit.Change) bool {
			return record.SubscriberID == found.SubscriberID
		})
		if len(records) > 0 {
			matches.latest[found.Key] = new(slices.MinFunc(records, newestChangeFirst))
		}
	}
}

// takeFinalFailures removes the claims that would wrongly be listed as processed, and returns their
// failures. matches may be nil.
func (f Finder) takeFinalFailures(ctx context.Context, matches *PartialMatches) []FinalFailure {
	if matches == nil || len(matches.Claims.Found) == 0 {
		return nil
	}

	var claims []*idempotency.Record
	for _, found := range matches.Claims.Found {
		claim := idempotency.Claim{Key: found.Key, Topic: found.Topic}
		claims = append(claims, &idempotency.Record{Claim: claim, ClaimedAt: found.ClaimedAt})
	}

	failures := readSection(ctx, f.sectionReader, "which of the matching events failed permanently",
		func(ctx context.Context) ([]FinalFailure, error) {
			return findFinalFailures(ctx, f.store, claims)
		})

	matches.Claims.Found = slices.DeleteFunc(matches.Claims.Found, func(found search.Claim) bool {
		return slices.ContainsFunc(failures, func(failed FinalFailure) bool { return failed.key() == found.Key })
	})
	return failures
}
