package operator

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

const (
	// The mark of a quiet handler must outlast an outage, but end for a handler that was removed.
	quietAfter, quietUntil = 10 * time.Minute, 24 * time.Hour

	// A handler was busy if it had busyEvents in busySteps of the lastSteps before its last event. The other steps leave room for a
	// deployment and for a slow end. A job of 45 minutes touches only 10 steps.
	step                             = 5 * time.Minute
	busyEvents, busySteps, lastSteps = 10, 11, 15

	maxNamedShards = 3
)

// introduce returns the name of the store's databases, and how far their clock is ahead. A custom store has neither.
func introduce(ctx context.Context, store Store) (name string, ahead time.Duration, err error) {
	var clockAhead atomic.Int64
	names, err := stores.Gather(ctx, store, "", func(ctx context.Context, db stores.Database) ([]string, error) {
		name, now, err := db.Queries.Introduce(ctx)
		if err != nil {
			return nil, err
		}
		clockAhead.Store(int64(time.Until(now)))
		return []string{strings.TrimPrefix(db.Shard+": "+name, ": ")}, nil
	})
	if len(names) > maxNamedShards {
		names = append(names[:maxNamedShards], "and others")
	}
	return strings.Join(names, "; "), time.Duration(clockAhead.Load()), err
}

// readFlow finds the handlers that have gone quiet. Its error is not among the missing parts, because those decide the first line
// and the exit code of the command.
func (s *status) readFlow(ctx context.Context, store Store, statsErr error) {
	err := within(ctx, partTimeout, func(ctx context.Context) (err error) {
		s.Database, s.clockAhead, err = introduce(ctx, store)
		// If a shard is missing, its events may be the newest.
		err = cmp.Or(statsErr, err)
		for i := 0; i < len(s.Subscribers) && err == nil; i++ {
			err = s.Subscribers[i].readFlow(ctx, store, time.Now().Add(s.clockAhead))
		}
		return err
	})
	if err != nil {
		s.FlowError = err.Error()
	}
}

func (sub *subscriber) readFlow(ctx context.Context, store Store, now time.Time) error {
	// Old subscribers pile up, and cost no query.
	if now.Sub(sub.Newest) > quietUntil {
		return nil
	}
	times, err := stores.Gather(ctx, store, "", func(ctx context.Context, db stores.Database) ([]time.Time, error) {
		times, err := db.Queries.LastProcessed(ctx, sub.SubscriberID)
		// The zero time stands for a subscriber whose events were all discarded.
		return append(times, time.Time{}), err
	})
	if err == nil && len(times) > 0 {
		sub.LastProcessed = slices.MaxFunc(times, time.Time.Compare)
	}
	silence := now.Sub(sub.LastProcessed)
	if err != nil || silence < quietAfter || silence > quietUntil {
		return err
	}
	// A step does not include its end.
	end := sub.LastProcessed.Add(time.Millisecond)
	counts, err := stores.Gather(ctx, store, "", func(ctx context.Context, db stores.Database) ([]int64, error) {
		return db.Queries.CountBetween(ctx, sub.SubscriberID, end.Add(-lastSteps*step), end, lastSteps)
	})
	// A custom store can only count up to the present.
	if len(times) == 0 {
		steps := lastSteps + int(silence/step)
		counts, err = store.Activity(ctx, sub.SubscriberID, time.Duration(steps)*step, steps)
		counts = counts[:min(len(counts), lastSteps)]
	}
	sums := make([]int64, lastSteps)
	for i, n := range counts {
		sums[i%lastSteps] += n
	}
	sub.IsQuiet = err == nil && len(slices.DeleteFunc(sums, func(n int64) bool { return n < busyEvents })) >= busySteps
	return err
}

// Quiet returns the subscribers that were busy and have gone quiet.
func (s *status) Quiet() []subscriber {
	return slices.DeleteFunc(slices.Clone(s.Subscribers), func(sub subscriber) bool { return !sub.IsQuiet })
}

// Ago is [ago] by the database's clock.
func (s *status) Ago(t time.Time) string {
	if t.IsZero() {
		return "none"
	}
	return ago(t.Add(-s.clockAhead))
}

// LastEvent says when any handler last processed an event.
func (s *status) LastEvent() string {
	if s.FlowError != "" {
		return "It is not known whether events are flowing: " + visible(s.FlowError) + "."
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
	return "The last event was processed " + s.Ago(last) + "."
}
