package operator

import (
	"math"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	firstPageNumber = 1

	// perPage is how many items of each list appear on one page. It must divide [maxParked] evenly,
	// or [lists.ReachesParkedLimit] is never true.
	perPage = 20

	// maxItems is how many items are read beyond the current page, in order to count and search
	// them. It also limits queries that have no pages.
	maxItems = 10_000

	// noRowLimit is the limit for a query that should return every row.
	noRowLimit = math.MaxInt32
)

// lists holds the lists that the overview and lookups display in the same way. The overview lists
// everything that needs attention, while a lookup lists only what is related to its subject.
type lists struct {
	// These lists are the same on every page.
	Pauses       []pausedHandler
	Outboxes     []outbox
	Floods       []flood
	parkingStats []parking.Stats
	backlogs     []parkedBacklog

	// FinalFailures has the latest events that an OnFinalFailure callback has finished.
	FinalFailures []audit.Change

	// Dropped has an entry for each handler whose failure log overflowed. See [failure.IsOverflow].
	Dropped []failure

	// Missing says which sections couldn't be read, and why.
	Missing missingSections

	// page is the current page of the lists below, counting from 1.
	page int

	uncertainCalls []call
	failureGroups  []failureGroup
	unpublished    []idempotency.UnpublishedEvent
	parkedGroups   []parkedGroup
	parkedEvents   []parkedEvent
	changes        []audit.Change
}

// ShownCalls returns the uncertain calls on the current page.
func (l *lists) ShownCalls() []call {
	return onPage(l.uncertainCalls, l.page)
}

// ShownFailureGroups returns the groups of failed events on the current page.
func (l *lists) ShownFailureGroups() []failureGroup {
	return onPage(l.failureGroups, l.page)
}

// ShownUnpublished returns the events with unpublished messages on the current page.
func (l *lists) ShownUnpublished() []idempotency.UnpublishedEvent {
	return onPage(l.unpublished, l.page)
}

// ShownParkedGroups returns the groups of parked events on the current page.
func (l *lists) ShownParkedGroups() []parkedGroup {
	return onPage(l.parkedGroups, l.page)
}

// ShownParkingNames returns the handlers that [lists.ShownParkedGroups] belong to.
func (l *lists) ShownParkingNames() []string {
	var names []string
	for _, group := range l.ShownParkedGroups() {
		names = append(names, group.Name)
	}

	slices.Sort(names)
	return slices.Compact(names)
}

// ShownParkedEvents returns the parked events on the current page.
func (l *lists) ShownParkedEvents() []parkedEvent {
	return onPage(l.parkedEvents, l.page)
}

// ShownChanges returns the audit records on the current page.
func (l *lists) ShownChanges() []audit.Change {
	return onPage(l.changes, l.page)
}

// PreviousPage returns the number of the previous page, or 0 on the first page.
func (l *lists) PreviousPage() int {
	return l.page - 1
}

// NextPage returns the number of the next page, or 0 on the last page.
func (l *lists) NextPage() int {
	if l.maxLength() > l.page*perPage {
		return l.page + 1
	}
	return 0
}

// maxLength returns the length of the longest paginated list.
func (l *lists) maxLength() int {
	return max(
		len(l.uncertainCalls),
		len(l.failureGroups),
		len(l.unpublished),
		len(l.parkedGroups),
		len(l.parkedEvents),
		len(l.changes),
	)
}

// ReachesParkedLimit reports whether the current page reaches [maxParked], in which case there may
// be parked events that no page shows. It looks for a page that ends exactly at the limit, so
// maxParked must be a multiple of [perPage].
func (l *lists) ReachesParkedLimit() bool {
	showsParked := len(l.ShownParkedEvents()) > 0 || len(l.ShownParkedGroups()) > 0
	return showsParked && l.page*perPage == maxParked
}

// IsPaused reports whether the handler is among the listed pauses.
func (l *lists) IsPaused(subscriberID string) bool {
	return containsPause(l.Pauses, subscriberID)
}

// TroubledOutboxes returns the outboxes that are stuck, or have a problem with delayed messages.
func (l *lists) TroubledOutboxes() []outbox {
	return filter(l.Outboxes, outbox.isTroubled)
}

// HealthyOutboxes returns the outboxes that [lists.TroubledOutboxes] leaves out.
func (l *lists) HealthyOutboxes() []outbox {
	return filter(l.Outboxes, func(o outbox) bool { return !o.isTroubled() })
}

// HasStuckGroup reports whether there are parked events that automatic retries won't clear, or
// aren't clearing.
func (l *lists) HasStuckGroup() bool {
	isStuck := func(group parkedGroup) bool { return group.Stuck > 0 }
	return len(l.backlogs) > 0 || slices.ContainsFunc(l.ShownParkedGroups(), isStuck)
}

// ParkingWarnings returns a warning for each handler that isn't retrying its parked events, or has
// no room to park more.
func (l *lists) ParkingWarnings() []advice {
	var warnings []advice
	for _, stats := range l.parkingStats {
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
func (l *lists) BacklogWarnings() []advice {
	var warnings []advice
	for _, backlog := range l.backlogs {
		warnings = append(warnings, backlog.warning())
	}
	return warnings
}

// HandlersWithSeveralGroups returns the handlers for which retry-all is worth offering, because no
// single group covers all their retryable events.
func (l *lists) HandlersWithSeveralGroups() []parking.Stats {
	if len(l.parkedGroups) == 0 {
		return nil
	}

	return filter(l.parkingStats, func(stats parking.Stats) bool {
		retryable := stats.Events - stats.Behind
		coversAll := func(group parkedGroup) bool {
			return group.Name == stats.Name && group.Events >= retryable
		}
		return retryable > 1 && !slices.ContainsFunc(l.parkedGroups, coversAll)
	})
}

// onPage returns the items on a page, counting from 1. The result shares its memory with items.
func onPage[T any](items []T, page int) []T {
	start := min((page-1)*perPage, len(items))
	end := min(start+perPage, len(items))
	return items[start:end]
}

func firstPage[T any](items []T) []T {
	return onPage(items, firstPageNumber)
}

// filter returns a new slice with the items for which keep returns true.
func filter[T any](items []T, keep func(T) bool) []T {
	var kept []T
	for _, item := range items {
		if keep(item) {
			kept = append(kept, item)
		}
	}
	return kept
}
