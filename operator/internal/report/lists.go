package report

import (
	"math"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	// FirstPageNumber is where pages start counting.
	FirstPageNumber = 1

	// PerPage is how many items of each list appear on one page. It must divide [MaxParked] evenly,
	// or [Lists.ReachesParkedLimit] is never true.
	PerPage = 20

	// MaxItems is how many items are read beyond the current page, in order to count and search
	// them. It also limits queries that have no pages.
	MaxItems = 10_000

	// NoRowLimit is the limit for a query that should return every row.
	NoRowLimit = math.MaxInt32
)

// Lists holds the lists that the overview and lookups display in the same way. The overview lists
// everything that needs attention, while a lookup lists only what is related to its subject.
type Lists struct {
	// These lists are the same on every page.
	Replays          []Replay
	Pauses           []PausedHandler
	LeftoverTriggers []LeftoverTrigger
	Outboxes         []Outbox
	Floods           []Flood
	ParkingStats     []parking.Stats
	backlogs         []parkedBacklog

	// FinalFailures has the latest events that an OnFinalFailure callback has finished.
	FinalFailures []audit.Change

	// Dropped has an entry for each handler whose failure log overflowed. See [Failure.IsOverflow].
	Dropped []Failure

	// Missing says which sections couldn't be read, and why.
	Missing MissingSections

	// page is the current page of the lists below, counting from 1.
	page int

	UncertainCalls []Call
	failureGroups  []FailureGroup
	Unpublished    []idempotency.UnpublishedEvent
	SetAside       []OutboxMessage
	ParkedGroups   []ParkedGroup
	parkedEvents   []ParkedEvent
	changes        []audit.Change
}

// ShownCalls returns the uncertain calls on the current page.
func (l *Lists) ShownCalls() []Call {
	return onPage(l.UncertainCalls, l.page)
}

// ShownFailureGroups returns the groups of failed events on the current page.
func (l *Lists) ShownFailureGroups() []FailureGroup {
	return onPage(l.failureGroups, l.page)
}

// ShownUnpublished returns the events with unpublished messages on the current page.
func (l *Lists) ShownUnpublished() []idempotency.UnpublishedEvent {
	return onPage(l.Unpublished, l.page)
}

// ShownParkedGroups returns the groups of parked events on the current page.
func (l *Lists) ShownParkedGroups() []ParkedGroup {
	return onPage(l.ParkedGroups, l.page)
}

// ShownParkingNames returns the handlers that [Lists.ShownParkedGroups] belong to.
func (l *Lists) ShownParkingNames() []string {
	var names []string
	for _, group := range l.ShownParkedGroups() {
		names = append(names, group.Name)
	}

	slices.Sort(names)
	return slices.Compact(names)
}

// ShownParkedEvents returns the parked events on the current page.
func (l *Lists) ShownParkedEvents() []ParkedEvent {
	return onPage(l.parkedEvents, l.page)
}

// ShownChanges returns the audit records on the current page.
func (l *Lists) ShownChanges() []audit.Change {
	return onPage(l.changes, l.page)
}

// PreviousPage returns the number of the previous page, or 0 on the first page.
func (l *Lists) PreviousPage() int {
	return l.page - 1
}

// NextPage returns the number of the next page, or 0 on the last page.
func (l *Lists) NextPage() int {
	if l.maxLength() > l.page*PerPage {
		return l.page + 1
	}
	return 0
}

// maxLength returns the length of the longest paginated list.
func (l *Lists) maxLength() int {
	return max(
		len(l.UncertainCalls),
		len(l.failureGroups),
		len(l.Unpublished),
		len(l.SetAside),
		len(l.ParkedGroups),
		len(l.parkedEvents),
		len(l.changes),
	)
}

// ReachesParkedLimit reports whether the current page reaches [MaxParked], in which case there may
// be parked events that no page shows. It looks for a page that ends exactly at the limit, so
// MaxParked must be a multiple of [PerPage].
func (l *Lists) ReachesParkedLimit() bool {
	showsParked := len(l.ShownParkedEvents()) > 0 || len(l.ShownParkedGroups()) > 0
	return showsParked && l.page*PerPage == MaxParked
}

// IsPaused reports whether the handler is among the listed pauses.
func (l *Lists) IsPaused(subscriberID string) bool {
	return containsPause(l.Pauses, subscriberID)
}

// TroubledOutboxes returns the outboxes that are stuck, or have a problem with delayed or set-aside
// messages.
func (l *Lists) TroubledOutboxes() []Outbox {
	return Filter(l.Outboxes, Outbox.isTroubled)
}

// HealthyOutboxes returns the outboxes that [Lists.TroubledOutboxes] leaves out.
func (l *Lists) HealthyOutboxes() []Outbox {
	return Filter(l.Outboxes, func(o Outbox) bool { return !o.isTroubled() })
}

// HasStuckGroup reports whether there are parked events that automatic retries won't clear, or
// aren't clearing.
func (l *Lists) HasStuckGroup() bool {
	isStuck := func(group ParkedGroup) bool { return group.Stuck > 0 }
	return len(l.backlogs) > 0 || slices.ContainsFunc(l.ShownParkedGroups(), isStuck)
}

// ParkingWarnings returns a warning for each handler that isn't retrying its parked events, or has
// no room to park more.
func (l *Lists) ParkingWarnings() []Advice {
	var warnings []Advice
	for _, stats := range l.ParkingStats {
		if !stats.IsServed && stats.Events > 0 {
			warnings = append(warnings, unservedWarning(stats))
		}
		if stats.IsFull {
			warnings = append(warnings, parkingFullWarning(stats))
		}
	}
	return warnings
}

// BacklogWarnings returns a warning for each handler whose retries aren't clearing its parked events.
func (l *Lists) BacklogWarnings() []Advice {
	var warnings []Advice
	for _, backlog := range l.backlogs {
		warnings = append(warnings, backlog.warning())
	}
	return warnings
}

// HandlersWithSeveralGroups returns the handlers for which retry-all is worth offering, because no
// single group covers all their retryable events.
func (l *Lists) HandlersWithSeveralGroups() []parking.Stats {
	if len(l.ParkedGroups) == 0 {
		return nil
	}

	return Filter(l.ParkingStats, func(stats parking.Stats) bool {
		retryable := stats.Events - stats.Behind
		coversAll := func(group ParkedGroup) bool {
			return group.Name == stats.Name && group.Events >= retryable
		}
		return retryable > 1 && !slices.ContainsFunc(l.ParkedGroups, coversAll)
	})
}

// onPage returns the items on a page, counting from 1. The result shares its memory with items.
func onPage[T any](items []T, page int) []T {
	start := min((page-1)*PerPage, len(items))
	end := min(start+PerPage, len(items))
	return items[start:end]
}

// FirstPage returns up to [PerPage] items.
func FirstPage[T any](items []T) []T {
	return onPage(items, FirstPageNumber)
}

// Filter returns a new slice with the items for which keep returns true.
func Filter[T any](items []T, keep func(T) bool) []T {
	var kept []T
	for _, item := range items {
		if keep(item) {
			kept = append(kept, item)
		}
	}
	return kept
}
