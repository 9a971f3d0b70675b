package operator

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	// The mark of a quiet handler must outlast an outage, but end for a handler that was removed.
	quietAfter, quietUntil = 10 * time.Minute, 24 * time.Hour

	// A handler was busy if it had busyEvents in busySteps of the lastSteps before its last event. The other steps leave room for a
	// deployment and for a slow end. A job of 45 minutes touches only 10 steps.
	step                             = 5 * time.Minute
	busyEvents, busySteps, lastSteps = 10, 11, 15

	// The name must hardly delay a page that has waited for a silent database already.
	nameTimeout = time.Second
)

// databaseName names the database of each shard. A custom store has no name. After an error, the name is incomplete.
func databaseName(ctx context.Context, store Store) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, nameTimeout)
	defer cancel()
	names, err := stores.Gather(ctx, store, "", func(ctx context.Context, db stores.Database) ([]string, error) {
		name, err := db.Queries.Name(ctx)
		return []string{strings.TrimPrefix(db.Shard+": "+name, ": ")}, err
	})
	return display.Cut(strings.Join(names, "; "), display.MaxSummary), err
}

// readFlow finds the handlers that have gone quiet. Its error is not among the missing parts, because those decide the first line
// and the exit code of the command.
func (s *status) readFlow(ctx context.Context, store Store, statsErr error) {
	err := within(ctx, partTimeout, func(ctx context.Context) error {
		// If a shard is missing, its events may be the newest.
		err := statsErr
		for i := 0; i < len(s.Subscribers) && err == nil; i++ {
			err = s.Subscribers[i].readFlow(ctx, store, s.IsPaused(s.Subscribers[i].SubscriberID))
		}
		for i := 0; i < len(s.Pauses) && err == nil; i++ {
			err = readLastProcessed(ctx, store, s.Pauses[i].SubscriberID, &s.Pauses[i].LastProcessed)
		}
		return err
	})
	if err != nil {
		s.FlowError = err.Error()
	}
}

func (sub *subscriber) readFlow(ctx context.Context, store Store, isPaused bool) error {
	// Old subscribers pile up, and cost no query.
	if time.Since(sub.Newest) > quietUntil {
		return nil
	}
	err := readLastProcessed(ctx, store, sub.SubscriberID, &sub.LastProcessed)
	if silence := time.Since(sub.LastProcessed); err != nil || isPaused || silence < quietAfter || silence > quietUntil {
		return err
	}
	counts, err := sub.countLastSteps(ctx, store)
	busy := slices.DeleteFunc(counts, func(n int64) bool { return n < busyEvents })
	sub.IsQuiet = err == nil && len(busy) >= busySteps
	return err
}

// readLastProcessed replaces the time of the newest claim, which may be that of a discard. With a custom store, that time stays.
func readLastProcessed(ctx context.Context, store Store, subscriberID string, last *time.Time) error {
	times, err := stores.Gather(ctx, store, "", func(ctx context.Context, db stores.Database) ([]time.Time, error) {
		return db.Queries.LastProcessed(ctx, subscriberID)
	})
	if err == nil && len(times) > 0 {
		*last = slices.MaxFunc(times, time.Time.Compare)
	}
	return err
}

// countLastSteps counts the events in each of the lastSteps before the last event, over all shards.
func (sub *subscriber) countLastSteps(ctx context.Context, store Store) ([]int64, error) {
	// A step does not include its end.
	end := sub.LastProcessed.Add(time.Millisecond)
	ofShards, err := stores.Gather(ctx, store, "", func(ctx context.Context, db stores.Database) ([][]int64, error) {
		return db.Queries.CountBetween(ctx, sub.SubscriberID, end.Add(-lastSteps*step), end, lastSteps)
	})
	// A custom store can only count up to the present.
	if err == nil && len(ofShards) == 0 {
		steps := lastSteps + int(time.Since(end)/step)
		counts, err := store.Activity(ctx, sub.SubscriberID, time.Duration(steps)*step, steps)
		return counts[:min(len(counts), lastSteps)], err
	}
	sums := make([]int64, lastSteps)
	for _, counts := range ofShards {
		for i, n := range counts {
			sums[i] += n
		}
	}
	return sums, err
}

// Quiet returns the subscribers that were busy and have gone quiet.
func (s *status) Quiet() []subscriber {
	return slices.DeleteFunc(slices.Clone(s.Subscribers), func(sub subscriber) bool { return !sub.IsQuiet })
}

// LastEvent says when any handler last processed an event.
func (s *status) LastEvent() string {
	if s.FlowError != "" {
		return "It is not known whether events are flowing: " + display.Line(s.FlowError) + "."
	}
	var last time.Time
	for _, sub := range s.Subscribers {
		if sub.LastProcessed.After(last) {
			last = sub.LastProcessed
		}
	}
	if last.IsZero() {
		return "No processed event is on record."
	}
	return "The last event was processed " + display.Ago(last) + "."
}
