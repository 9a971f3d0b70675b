package report

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/search"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	historySection = "the ordering key's history"

	// historyPageSize is how many claims fill a page. The page also gets the calls and changes of the
	// same period, and the rest of a batch that it would otherwise split.
	historyPageSize = 50

	// claimsPerQuery keeps the list of event IDs below every database's limit for parameters.
	claimsPerQuery = 500
)

// History is one page of what happened to the events with an ordering key. Scripts depend on its JSON
// names.
//
// The first page has the latest finished steps, and the unfinished steps of any age, so that
// whatever is stuck can't hide on a later page.
type History struct {
	OrderingKey string

	// Steps are in order of time.
	Steps []Step

	// Earlier selects the page that precedes this one, and is zero if there's none. Before is the value
	// that selected this page, and is zero for the first.
	Earlier time.Time `json:",omitzero"`
	Before  time.Time `json:",omitzero"`

	// Gaps says what went wrong or was cut short in this search, and Limits what no search can know.
	Gaps   []string `json:",omitempty"`
	Limits []string

	// isMentioned is true if the search also lists problems that aren't recorded under any ordering key.
	isMentioned bool
}

// Summary says in a sentence whether anything is stuck.
func (h *History) Summary() string {
	stuck := len(Filter(h.Steps, Step.IsStuck))
	waiting := len(Filter(h.Steps, func(s Step) bool { return s.Progress == ProgressWaiting }))

	switch {
	case !h.Before.IsZero():
		return "These steps finished before " + display.ExactTime(h.Before) + ". Unfinished steps are on the latest page."
	case stuck == 1:
		return "1 step needs attention."
	case stuck > 1:
		return display.Plural(stuck, "step") + " need attention."
	case len(h.Gaps) > 0:
		return "None of the steps that were found needs attention, but the search was incomplete."
	case h.isMentioned:
		return "No step needs attention, but the problems below mention this key."
	case waiting == 1:
		return "Nothing needs attention, and 1 step is waiting."
	case waiting > 1:
		return "Nothing needs attention, and " + display.Plural(waiting, "step") + " are waiting."
	default:
		return "Every recorded step has finished."
	}
}

// HasStuckStep reports whether any step needs attention.
func (h *History) HasStuckStep() bool {
	return h.has(Step.IsStuck)
}

// EarlierArg returns Earlier as the value for a link or a flag.
func (h *History) EarlierArg() string {
	return h.Earlier.UTC().Format(time.RFC3339Nano)
}

// separateFrom removes this history's steps from a search's lists, along with the problems of other
// ordering keys, such as order 47110 in a search for 4711. The rest may belong to this key, since an
// event can lack the metadata.
func (h *History) separateFrom(l *Lists) {
	hasEvent := func(subscriberID, eventID string) bool {
		return h.has(func(s Step) bool { return s.SubscriberID == subscriberID && s.EventID == eventID })
	}

	l.UncertainCalls = slices.DeleteFunc(l.UncertainCalls, func(c Call) bool { return c.OrderingKey != "" })
	l.failureGroups = slices.DeleteFunc(l.failureGroups, func(g FailureGroup) bool { return g[0].OrderingKey != "" })
	l.FinalFailures = slices.DeleteFunc(l.FinalFailures, func(c audit.Change) bool { return hasEvent(c.SubscriberID, c.EventID) })
	l.Unpublished = slices.DeleteFunc(l.Unpublished, func(e idempotency.UnpublishedEvent) bool {
		return hasEvent(e.SubscriberID, e.EventID)
	})
	l.SetAside = slices.DeleteFunc(l.SetAside, func(m OutboxMessage) bool { return hasEvent("", m.ID()) })
	l.parkedEvents = slices.DeleteFunc(l.parkedEvents, func(e ParkedEvent) bool {
		hasLongerKey := e.Key != h.OrderingKey && strings.Contains(e.Key, h.OrderingKey)
		return hasLongerKey || h.has(func(s Step) bool { return s.Kind == StepParked && s.Number == e.ID })
	})

	h.isMentioned = l.maxLength() > 0
}

// has is safe to call on a nil pointer.
func (h *History) has(isWanted func(Step) bool) bool {
	return h != nil && slices.ContainsFunc(h.Steps, isWanted)
}

// historyReader collects one page of a [History].
type historyReader struct {
	Finder
	History

	names []audit.KeyName
}

// readHistory returns the history of the first spelling that has any steps, or else nil and a
// sentence about how far ordering keys were searched. exact is what the same text has found as an ID.
func (f Finder) readHistory(ctx context.Context, exact exactMatch, spellings ...string) (*History, string) {
	switch {
	case !f.store.HasDatabases():
		return nil, "Ordering keys can't be searched in this store."
	case f.store.HidesPayloads:
		// A match would confirm a guess.
		return nil, "Ordering keys weren't searched, because payloads are hidden from you."
	}

	r := historyReader{Finder: f, names: f.readKeyNames(ctx)}
	for _, key := range slices.Compact(spellings) {
		r.History = History{OrderingKey: key, Before: f.Before}
		isLikelyKey := len(r.names) > 0 && !exact.exists()
		if key == "" || !isLikelyKey && !r.isKnownKey(ctx, exact) {
			continue
		}

		r.readPage(ctx)
		if len(r.Steps) > 0 {
			r.Limits = r.limits()
			return &r.History, ""
		}
	}
	return nil, r.notFoundText()
}

func (f Finder) readKeyNames(ctx context.Context) []audit.KeyName {
	names := readSection(ctx, f.sectionReader, historySection, func(ctx context.Context) ([]audit.KeyName, error) {
		return backend.Gather(ctx, f.store, backend.AllShards, func(ctx context.Context, db backend.Database) ([]audit.KeyName, error) {
			return db.Audit.KeyNames(ctx)
		})
	})

	// A shard that was added later has younger copies.
	slices.SortStableFunc(names, func(a, b audit.KeyName) int { return cmp.Or(cmp.Compare(a.Name, b.Name), a.Since.Compare(b.Since)) })
	return slices.CompactFunc(names, func(a, b audit.KeyName) bool { return a.Name == b.Name })
}

// isKnownKey only uses indexes, so that neither the page of an event nor a service without ordering
// keys has to wait for a scan of the outboxes.
func (r *historyReader) isKnownKey(ctx context.Context, exact exactMatch) bool {
	hasKey := func(e ParkedEvent) bool { return e.Key == r.OrderingKey }
	if slices.Contains(exact.OrderingKeys, r.OrderingKey) || slices.ContainsFunc(exact.Parked, hasKey) {
		return true
	}

	// The user probably hasn't asked for a history, so it's no failure if there's none to read.
	quiet := historyReader{Finder: NewFinder(r.store, FirstPageNumber, NoPayload), History: r.History}
	newest, _ := quiet.nthNewest(ctx, time.Time{}, 0)
	return !newest.IsZero()
}

// readPage reads the tables in the order that an event passes through them, so that a step that
// finishes meanwhile may appear twice, but can't be missed.
func (r *historyReader) readPage(ctx context.Context) {
	isFirstPage := r.History.Before.IsZero()

	if isFirstPage {
		r.readParked(ctx)
		r.readOpen(ctx)
	}
	r.readPast(ctx)
	if isFirstPage {
		r.readOutboxes(ctx)
		r.readAwaited(ctx)
	}

	if len(r.missing) > 0 {
		r.addGap("Some data couldn't be read, so steps may be missing.")
	}
	slices.SortStableFunc(r.Steps, compareSteps)
}

func (r *historyReader) readPast(ctx context.Context) {
	// Without a start, a busy key's whole history would be read.
	from, isKnown := r.nthNewest(ctx, r.History.Before, historyPageSize-1)
	if !isKnown {
		return
	}
	if !from.IsZero() {
		if earlier, isKnown := r.nthNewest(ctx, from, 0); !earlier.IsZero() || !isKnown {
			r.Earlier = from
		}
	}

	period := search.Period{From: from, Before: r.History.Before}
	var claims []search.Claim
	var changes []audit.Change
	for _, past := range gatherHistory(ctx, r, func(ctx context.Context, s *search.Searcher) (search.Past, error) {
		return s.Past(ctx, r.OrderingKey, period)
	}) {
		claims = append(claims, past.Claims...)
		changes = append(changes, past.Changes...)
		r.addCalls(past.Calls)
		if past.IsAuditDenied {
			r.addGap("This database user can't read the audit log, so operators' changes and final failures aren't shown.")
		}
	}
	r.addClaimsAndChanges(ctx, claims, changes)
}

// nthNewest is [search.Searcher.NthNewest] for all shards. isKnown is false if none of them responded.
func (r *historyReader) nthNewest(ctx context.Context, before time.Time, n int) (at time.Time, isKnown bool) {
	times := readSection(ctx, r.sectionReader, historySection, func(ctx context.Context) ([]time.Time, error) {
		return backend.Gather(ctx, r.store, backend.AllShards, func(ctx context.Context, db backend.Database) ([]time.Time, error) {
			at, err := db.Search.NthNewest(ctx, r.OrderingKey, before, n)
			if err != nil && at.IsZero() {
				return nil, err
			}
			return []time.Time{at}, err
		})
	})
	if len(times) == 0 {
		return time.Time{}, false
	}
	return slices.MaxFunc(times, time.Time.Compare), true
}

// addClaimsAndChanges shows a final failure's claim only through its audit record, since the claim
// looks like that of a processed event.
func (r *historyReader) addClaimsAndChanges(ctx context.Context, claims []search.Claim, changes []audit.Change) {
	var records []*idempotency.Record
	for _, claim := range claims {
		records = append(records, &idempotency.Record{Key: claim.Key, Topic: claim.Topic, ClaimedAt: claim.ClaimedAt})
	}

	// The record may be on the next page, so changes isn't enough.
	var failures []FinalFailure
	for batch := range slices.Chunk(records, claimsPerQuery) {
		failures = append(failures, readSection(ctx, r.sectionReader, historySection, func(ctx context.Context) ([]FinalFailure, error) {
			return findFinalFailures(ctx, r.store, batch)
		})...)
	}

	for _, claim := range claims {
		if i := slices.IndexFunc(failures, func(f FinalFailure) bool { return f.key() == claim.Key }); i >= 0 {
			r.Steps = append(r.Steps, finalFailureStep(claim, failures[i].Position))
		} else {
			r.Steps = append(r.Steps, claimStep(claim))
		}
	}
	for _, change := range changes {
		if !slices.ContainsFunc(failures, func(f FinalFailure) bool { return f.Change == change }) {
			r.Steps = append(r.Steps, changeStep(change))
		}
	}
}

// addCalls replaces the step of a call that has been answered since it was read.
func (r *historyReader) addCalls(calls []search.KeyCall) {
	for _, call := range calls {
		step := callStep(call)
		r.Steps = slices.DeleteFunc(r.Steps, func(s Step) bool { return s.Kind == StepCall && s.Call == step.Call })
		r.Steps = append(r.Steps, step)
	}
}

// gatherHistory returns the result of each shard, even a partial one.
func gatherHistory[T any](
	ctx context.Context, r *historyReader, query func(ctx context.Context, s *search.Searcher) (T, error),
) []T {
	return readSection(ctx, r.sectionReader, historySection, func(ctx context.Context) ([]T, error) {
		return backend.Gather(ctx, r.store, backend.AllShards, func(ctx context.Context, db backend.Database) ([]T, error) {
			result, err := query(ctx, db.Search)
			return []T{result}, err
		})
	})
}
