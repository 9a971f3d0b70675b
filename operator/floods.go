package operator

import (
	"context"
	"fmt"
	"slices"
	"sort"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// A few final failures, such as declined orders, are part of a healthy service. They make a flood if
// they exceed floodMargin plus a tenth of the handler's events within either period. The
// IdempotencyFinalFailures alert uses the same rule.
const (
	// floodMargin keeps a run of bad luck in light traffic from counting as a flood.
	floodMargin = 5

	shortFloodPeriod = 5 * time.Minute
	longFloodPeriod  = time.Hour

	// floodMemory is how long a final failure stays in the overview.
	floodMemory = 24 * time.Hour
)

// flood describes the events that one handler has failed for good in unusual numbers, and that
// haven't been finished again since.
type flood struct {
	SubscriberID string

	// Events includes the Forgotten ones, which have lost their claims and await a redelivery.
	Events    int
	Forgotten int

	// First and Last are the times of the earliest and latest failure.
	First time.Time
	Last  time.Time

	// Error is an example of the most common kind of error.
	Error string

	// IsTruncated is true if the flood may have begun before First, the oldest failure that was read.
	IsTruncated bool `json:",omitempty"`
}

// Summary says what has happened, in one sentence.
func (f flood) Summary() string {
	text := fmt.Sprintf("%s failed permanently in %s between %s and %s.", display.Plural(f.Events, "event"),
		display.Line(f.SubscriberID), display.ExactTime(f.First), display.ExactTime(f.Last))
	if f.IsTruncated {
		text += " Earlier failures weren't counted."
	}
	if f.Forgotten > 0 {
		text += " Forgotten but not yet redelivered: " + display.Count(int64(f.Forgotten)) + "."
	}
	return text
}

// Advice says how to recover. It ends by introducing [flood.Command].
func (f flood) Advice() advice {
	const runbook = `To have them processed, follow "Recover from a flood of final failures" in docs/guides/failures.md. `

	if f.Forgotten > 0 {
		return advice{
			Lead: "Have the broker or the producer deliver the forgotten events again, because their payloads weren't kept.",
			More: runbook + "To list the events, run:",
		}
	}
	return advice{
		Lead: "If a deployment caused this, roll it back now, because these events won't be retried.",
		More: runbook + "If they were meant to fail, ignore this warning. It clears after a day. To list the events, run:",
	}
}

// Command returns the command that lists the flood's events.
func (f flood) Command() string {
	flags := []string{"--final-failures"}
	if !f.IsTruncated {
		flags = append(flags, "--since", f.First.UTC().Format(time.RFC3339))
	}
	return display.CommandWithFlags([]string{"changes", f.SubscriberID}, flags...)
}

// finalFailureSummary is the part of the overview that comes from the audit log.
type finalFailureSummary struct {
	latest []audit.Change
	floods []flood
}

// summarizeFinalFailures reads the handlers' recent final failures. After an error, it returns what
// it has found so far.
func summarizeFinalFailures(ctx context.Context, store Store, subscribers []subscriber) (finalFailureSummary, error) {
	var summary finalFailureSummary
	for _, sub := range subscribers {
		if err := summary.add(ctx, store, sub.SubscriberID); err != nil {
			return summary, err
		}
	}
	return summary, nil
}

func (s *finalFailureSummary) add(ctx context.Context, store Store, subscriberID string) error {
	knownSince := time.Now().Add(-floodMemory)
	failures, err := readFinalFailures(ctx, store, subscriberID, knownSince, maxItems)
	if err != nil || len(failures) == 0 {
		return err
	}

	isTruncated := len(failures) == maxItems
	if isTruncated {
		knownSince = failures[len(failures)-1].ChangedAt
	}
	failures = latestPerEvent(failures)

	if err := s.addLatest(ctx, store, firstPage(failures)); err != nil {
		return err
	}

	detector := floodDetector{store: store, subscriberID: subscriberID, knownSince: knownSince}
	open, err := detector.findOpen(ctx, failures)
	if len(open) > 0 {
		f := newFlood(open)
		f.IsTruncated = isTruncated
		s.floods = append(s.floods, f)
	}
	return err
}

// addLatest leaves out the events that have been finished again since they failed.
func (s *finalFailureSummary) addLatest(ctx context.Context, store Store, failures []finalFailure) error {
	err := loadFinalStates(ctx, store, failures)
	for _, failed := range failures {
		if !failed.isFinished() {
			s.latest = append(s.latest, failed.Change)
		}
	}

	slices.SortStableFunc(s.latest, newestChangeFirst)
	s.latest = firstPage(s.latest)
	return err
}

// newFlood summarizes at least one failure of a single handler.
func newFlood(failures []finalFailure) flood {
	first := failures[0]
	f := flood{SubscriberID: first.SubscriberID, Events: len(failures), First: first.ChangedAt, Last: first.ChangedAt}
	f.Error = withMainError(failures)[0].Position

	for _, failed := range failures {
		if failed.State == finalStateForgotten {
			f.Forgotten++
		}
		if failed.ChangedAt.Before(f.First) {
			f.First = failed.ChangedAt
		}
		if failed.ChangedAt.After(f.Last) {
			f.Last = failed.ChangedAt
		}
	}
	return f
}

// withMainError returns the failures that have the most common kind of error, in the same order.
func withMainError(failures []finalFailure) []finalFailure {
	var largest []finalFailure
	groups := make(map[string][]finalFailure)
	for _, failed := range failures {
		id := parked.GroupOf(failed.Position)
		groups[id] = append(groups[id], failed)
		if len(groups[id]) > len(largest) {
			largest = groups[id]
		}
	}
	return largest
}

// floodDetector compares one handler's final failures with its traffic. Its methods take the
// failures newest first.
type floodDetector struct {
	store        Store
	subscriberID string

	// knownSince is how far back the failures have been read, so earlier traffic mustn't count.
	knownSince time.Time
}

// findOpen returns the events of floods that still need attention.
func (d floodDetector) findOpen(ctx context.Context, failures []finalFailure) ([]finalFailure, error) {
	// A state costs a lookup, so the ordinary failures of a healthy handler don't get one.
	flooded, err := d.find(ctx, failures)
	if err != nil {
		return nil, err
	}
	if err := loadFinalStates(ctx, d.store, flooded); err != nil {
		return nil, err
	}

	// A recovery leaves the ordinary failures from around the flood, so the rule applies again.
	stillFailed := filter(flooded, func(f finalFailure) bool { return f.State == finalStateFailed })
	stillFailed, err = d.find(ctx, stillFailed)

	forgotten := filter(flooded, func(f finalFailure) bool { return f.State == finalStateForgotten })
	return append(stillFailed, forgotten...), err
}

// find returns the failures that belong to floods. Testing only each hour and its worst five minutes
// keeps the number of queries small.
func (d floodDetector) find(ctx context.Context, failures []finalFailure) ([]finalFailure, error) {
	var flooded []finalFailure
	for len(failures) > 0 {
		hour := withinPeriod(failures, longFloodPeriod)
		worst := worstPeriod(hour, shortFloodPeriod)

		isFlood, err := d.isFlood(ctx, worst, shortFloodPeriod)
		if !isFlood && err == nil {
			isFlood, err = d.isFlood(ctx, hour, longFloodPeriod)
		}
		if err != nil {
			return flooded, err
		}

		if isFlood {
			hour = sinceFirstError(hour, withMainError(worst)[0].Position)
			flooded = append(flooded, hour...)
		}
		failures = failures[len(hour):]
	}
	return flooded, nil
}

// sinceFirstError leaves out the ordinary failures from before a flood's error appeared, so that the
// flood's start points to the deployment. It keeps a minute of them, in case a second error came first.
func sinceFirstError(failures []finalFailure, errorText string) []finalFailure {
	group := parked.GroupOf(errorText)

	var first time.Time
	for _, failed := range failures {
		if parked.GroupOf(failed.Position) == group {
			first = failed.ChangedAt
		}
	}
	return withinPeriod(failures, failures[0].ChangedAt.Sub(first)+time.Minute)
}

// isFlood applies the rule to the period that ends with the newest of the failures.
func (d floodDetector) isFlood(ctx context.Context, failures []finalFailure, period time.Duration) (bool, error) {
	// In at least this much traffic, that many failures are ordinary.
	ordinaryTraffic := 10 * (len(failures) - floodMargin)
	if ordinaryTraffic <= 0 {
		return false, nil
	}

	end := failures[0].ChangedAt
	start := end.Add(-period)
	if start.Before(d.knownSince) {
		start = d.knownSince
	}

	traffic, err := countClaims(ctx, d.store, d.subscriberID, start, end, ordinaryTraffic)
	return err == nil && traffic < ordinaryTraffic, err
}

// withinPeriod returns the failures of the period that ends with the newest one.
func withinPeriod(failures []finalFailure, period time.Duration) []finalFailure {
	start := failures[0].ChangedAt.Add(-period)
	count := sort.Search(len(failures), func(i int) bool { return !failures[i].ChangedAt.After(start) })
	return failures[:count]
}

// worstPeriod returns the failures of the period that had the most.
func worstPeriod(failures []finalFailure, period time.Duration) []finalFailure {
	var worst []finalFailure
	for i := range failures {
		if candidate := withinPeriod(failures[i:], period); len(candidate) > len(worst) {
			worst = candidate
		}
	}
	return worst
}
