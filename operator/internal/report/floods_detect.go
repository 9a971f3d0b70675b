package report

import (
	"context"
	"slices"
	"sort"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
)

// A few final failures, such as declined orders, are part of a healthy service. They make a flood if
// they exceed floodMargin plus a tenth of the handler's events within either period. The
// IdempotencyFinalFailures alert uses the same rule.
const (
	// floodMargin keeps a run of bad luck in light traffic from counting as a flood.
	floodMargin = 5

	shortFloodPeriod = 5 * time.Minute
	longFloodPeriod  = time.Hour
)

// floodDetector compares one handler's final failures with its traffic. Its methods take the
// failures newest first.
type floodDetector struct {
	store        backend.Reader
	subscriberID string

	// knownSince is how far back the failures have been read, so earlier traffic mustn't count.
	knownSince time.Time
}

// findOpen returns the events of floods that still need attention.
func (d floodDetector) findOpen(ctx context.Context, failures []FinalFailure) ([]FinalFailure, error) {
	// A state costs a lookup, so the ordinary failures of a healthy handler don't get one.
	flooded, err := d.find(ctx, failures)
	if err != nil {
		return nil, err
	}
	if err := loadFinalStates(ctx, d.store, flooded); err != nil {
		return nil, err
	}

	// A recovery leaves the ordinary failures from around the flood, so the rule applies again.
	stillFailed := InState(flooded, FinalStateFailed)
	stillFailed, err = d.find(ctx, stillFailed)

	forgotten := InState(flooded, FinalStateForgotten)
	return append(stillFailed, forgotten...), err
}

// find returns the failures that belong to floods. It goes back an hour at a time.
func (d floodDetector) find(ctx context.Context, failures []FinalFailure) ([]FinalFailure, error) {
	var flooded []FinalFailure
	for len(failures) > 0 {
		hour := withinPeriod(failures, longFloodPeriod)
		hasFlood, err := d.hasFlood(ctx, hour)
		if err != nil {
			return flooded, err
		}
		if !hasFlood {
			failures = failures[len(hour):]
			continue
		}

		start, end, err := d.narrow(ctx, hour)
		if err != nil {
			return flooded, err
		}

		// The failures on either side are usually ordinary, but may hold a second flood.
		newer, err := d.find(ctx, hour[:start])
		flooded = slices.Concat(flooded, newer, hour[start:end])
		if err != nil {
			return flooded, err
		}
		failures = failures[end:]
	}
	return flooded, nil
}

// hasFlood tests only the hour and its worst five minutes, which keeps the number of queries small.
func (d floodDetector) hasFlood(ctx context.Context, hour []FinalFailure) (bool, error) {
	isFlood, err := d.isFlood(ctx, worstPeriod(hour, shortFloodPeriod), shortFloodPeriod)
	if isFlood || err != nil {
		return isFlood, err
	}
	return d.isFlood(ctx, hour, longFloodPeriod)
}

// narrow returns the bounds of a flood within its hour, so that its times point to the deployment.
// They cover the main error, with a minute to spare in case there was a second one. If those failures
// don't make a flood on their own, they cover the whole hour.
func (d floodDetector) narrow(ctx context.Context, hour []FinalFailure) (start, end int, err error) {
	mainError := withMainError(worstPeriod(hour, shortFloodPeriod))[0].Position
	group := parked.GroupOf(mainError)
	matching := Filter(hour, func(f FinalFailure) bool { return parked.GroupOf(f.Position) == group })

	last := matching[0].ChangedAt
	first := matching[len(matching)-1].ChangedAt
	start = countAfter(hour, last.Add(time.Minute))
	end = countAfter(hour, first.Add(-time.Minute))

	isEnough, err := d.hasFlood(ctx, hour[start:end])
	if !isEnough {
		return 0, len(hour), err
	}
	return start, end, nil
}

// isFlood applies the rule to the period that ends with the newest of the failures.
func (d floodDetector) isFlood(ctx context.Context, failures []FinalFailure, period time.Duration) (bool, error) {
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
func withinPeriod(failures []FinalFailure, period time.Duration) []FinalFailure {
	start := failures[0].ChangedAt.Add(-period)
	return failures[:countAfter(failures, start)]
}

func countAfter(failures []FinalFailure, t time.Time) int {
	return sort.Search(len(failures), func(i int) bool { return !failures[i].ChangedAt.After(t) })
}

// worstPeriod returns the failures of the period that had the most.
func worstPeriod(failures []FinalFailure, period time.Duration) []FinalFailure {
	var worst []FinalFailure
	for i := range failures {
		if candidate := withinPeriod(failures[i:], period); len(candidate) > len(worst) {
			worst = candidate
		}
	}
	return worst
}
