package report

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// floodMemory is how long a final failure stays in the overview.
const floodMemory = 24 * time.Hour

// Flood describes the events that one handler has failed for good in unusual numbers, and that
// haven't been finished again since.
type Flood struct {
	SubscriberID string

	// Events includes the Forgotten ones, which have lost their claims and await a redelivery.
	Events    int
	Forgotten int

	// First and Last are the times of the earliest and latest failure.
	First time.Time
	Last  time.Time

	// Error is an example of the most common kind of error.
	Error string

	// IsTruncated is true if the flood may have begun before the oldest failure that was read.
	IsTruncated bool `json:",omitempty"`
}

// Summary says what has happened, in one sentence.
func (f Flood) Summary() string {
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

// Advice says how to recover. It ends by introducing [Flood.Command].
func (f Flood) Advice() Advice {
	const runbook = `To have them processed, follow "Recover from a flood of final failures" in docs/guides/failures.md. `

	if f.Forgotten > 0 {
		return Advice{
			Lead: "Have the broker or the producer deliver the forgotten events again, because their payloads weren't kept.",
			More: runbook + "To list the events, run:",
		}
	}
	return Advice{
		Lead: "If a deployment caused this, roll it back now, because these events won't be retried.",
		More: runbook + "If they were meant to fail, ignore this warning. It clears after a day. To list the events, run:",
	}
}

// Command returns the command that lists the flood's events.
func (f Flood) Command() string {
	flags := []string{"--final-failures"}
	if !f.IsTruncated {
		flags = append(flags, "--since", f.First.UTC().Format(time.RFC3339))
	}
	return cmdline.FormatWithFlags([]string{"changes", f.SubscriberID}, flags...)
}

// finalFailureSummary is the part of the overview that comes from the audit log.
type finalFailureSummary struct {
	latest []audit.Change
	floods []Flood
}

// summarizeFinalFailures reads the handlers' recent final failures. After an error, it returns what
// it has found so far.
func summarizeFinalFailures(
	ctx context.Context, store backend.Reader, subscribers []Subscriber,
) (finalFailureSummary, error) {
	var summary finalFailureSummary
	for _, sub := range subscribers {
		if err := summary.add(ctx, store, sub.SubscriberID); err != nil {
			return summary, err
		}
	}
	return summary, nil
}

func (s *finalFailureSummary) add(ctx context.Context, store backend.Reader, subscriberID string) error {
	knownSince := time.Now().Add(-floodMemory)
	failures, err := readFinalFailures(ctx, store, subscriberID, knownSince, MaxItems)
	if err != nil || len(failures) == 0 {
		return err
	}

	isTruncated := len(failures) == MaxItems
	if isTruncated {
		knownSince = failures[len(failures)-1].ChangedAt
	}
	failures = latestPerEvent(failures)

	if err := s.addLatest(ctx, store, FirstPage(failures)); err != nil {
		return err
	}

	detector := floodDetector{store: store, subscriberID: subscriberID, knownSince: knownSince}
	open, err := detector.findOpen(ctx, failures)
	if len(open) > 0 {
		f := newFlood(open)
		f.IsTruncated = isTruncated && f.First.Sub(knownSince) < shortFloodPeriod
		s.floods = append(s.floods, f)
	}
	return err
}

// addLatest leaves out the events that have been finished again since they failed.
func (s *finalFailureSummary) addLatest(ctx context.Context, store backend.Reader, failures []FinalFailure) error {
	err := loadFinalStates(ctx, store, failures)
	for _, failed := range failures {
		if !failed.isFinished() {
			s.latest = append(s.latest, failed.Change)
		}
	}

	slices.SortStableFunc(s.latest, newestChangeFirst)
	s.latest = FirstPage(s.latest)
	return err
}

// newFlood summarizes at least one failure of a single handler.
func newFlood(failures []FinalFailure) Flood {
	first := failures[0]
	f := Flood{SubscriberID: first.SubscriberID, Events: len(failures), First: first.ChangedAt, Last: first.ChangedAt}
	f.Error = withMainError(failures)[0].Position

	for _, failed := range failures {
		if failed.State == FinalStateForgotten {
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
func withMainError(failures []FinalFailure) []FinalFailure {
	var largest []FinalFailure
	groups := make(map[string][]FinalFailure)
	for _, failed := range failures {
		id := parked.GroupOf(failed.Position)
		groups[id] = append(groups[id], failed)
		if len(groups[id]) > len(largest) {
			largest = groups[id]
		}
	}
	return largest
}
