package report

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
)

const (
	// A handler's chart covers chartPeriod, with one bar for every 6 hours. overview.html repeats
	// both values.
	chartPeriod = 14 * 24 * time.Hour
	chartBars   = 56

	// chartsTimeout bounds all charts together. They can take seconds when the database's cache is
	// cold, so the overview appears without the slow ones, and each reload gets further.
	chartsTimeout = 2 * time.Second
)

// Subscriber is a handler's row in the overview.
type Subscriber struct {
	idempotency.SubscriberStats

	// Activity has the bars of the handler's chart. It's nil if they couldn't be read in time.
	Activity []int64

	// LastProcessed is when the handler last processed an event. It's earlier than Newest if an
	// event has been discarded or skipped since, because that writes a claim too.
	LastProcessed time.Time `json:",omitzero"`

	// IsQuiet is true if the handler was busy and then stopped processing events.
	IsQuiet bool

	// isUsuallyIdle is true if a quiet handler was also idle at this time yesterday or a week ago.
	isUsuallyIdle bool
}

// handlerActivity is the part of the overview that comes from the claims table.
type handlerActivity struct {
	subscribers []Subscriber
	pauses      []PausedHandler
	triggers    []LeftoverTrigger
	replays     []Replay
	flowError   string

	// isComplete is false if the statistics of any shard are missing.
	isComplete bool
}

// readHandlers reads each handler's statistics and chart, and checks whether its events are still
// flowing. If the statistics are incomplete, that check fails with the same error.
func (r *sectionReader) readHandlers(ctx context.Context) handlerActivity {
	stats, statsErr := backend.QueryWithTimeout(ctx, SectionTimeout, r.store.Stats)
	if statsErr != nil {
		r.reportMissing("subscribers", statsErr)
	}
	handlers := handlerActivity{
		subscribers: subscribersIn(stats),
		pauses:      pausesIn(stats),
		replays:     ReplaysIn(stats),
		isComplete:  statsErr == nil,
	}

	flowErr := backend.WithTimeout(ctx, SectionTimeout, func(ctx context.Context) error {
		// A shard that is down may have the newest events, so handlers would wrongly look quiet.
		if statsErr != nil {
			return statsErr
		}
		return handlers.loadFlow(ctx, r.store)
	})
	if flowErr != nil {
		handlers.flowError = flowErr.Error()
	}

	// There's no point in waiting again for a database that has just failed to respond.
	if handlers.isComplete {
		handlers.triggers = readSection(ctx, r, "leftover triggers", func(ctx context.Context) ([]LeftoverTrigger, error) {
			return backend.Gather(ctx, r.store, backend.AllShards, listLeftoverTriggers)
		})
	}

	r.loadCharts(ctx, handlers.subscribers)
	return handlers
}

// subscribersIn leaves out the reserved subscriber IDs under which pauses and replays are stored.
func subscribersIn(stats []idempotency.SubscriberStats) []Subscriber {
	var subscribers []Subscriber
	for _, stat := range stats {
		if !pause.Owns(stat.SubscriberID) {
			subscribers = append(subscribers, Subscriber{SubscriberStats: stat, LastProcessed: stat.Newest})
		}
	}
	return subscribers
}

// findWithoutClaims returns the handlers that fail without ever having succeeded, since those are the
// ones that a user most wants to pause.
func (s *Status) findWithoutClaims(ctx context.Context, store backend.Reader, failed []Failure) []string {
	ids := make(map[string]bool)
	for _, f := range failed {
		ids[f.SubscriberID] = true
	}

	if s.countParked() > 0 {
		ctx, cancel := context.WithTimeout(ctx, SectionTimeout)
		defer cancel()

		// The overview's other sections report it if the parking tables can't be read.
		names, _ := listParkingNames(ctx, store)
		for _, name := range names {
			ids[name.SubscriberID] = true
		}
	}

	// A parking name without events has no subscriber ID.
	delete(ids, "")
	for _, sub := range s.Subscribers {
		delete(ids, sub.SubscriberID)
	}
	return slices.Sorted(maps.Keys(ids))
}

// loadCharts sets the Activity of each subscriber.
func (r *sectionReader) loadCharts(ctx context.Context, subscribers []Subscriber) {
	ctx, cancel := context.WithTimeout(ctx, chartsTimeout)
	defer cancel()

	for i, sub := range subscribers {
		subscribers[i].Activity = r.readChart(ctx, sub.SubscriberID)
	}
}

// readChart returns the bars of a handler's chart, or nil. Running out of time is expected, and
// isn't reported as an error.
func (r *sectionReader) readChart(ctx context.Context, subscriberID string) []int64 {
	bars, err := r.store.Activity(ctx, subscriberID, chartPeriod, chartBars)
	if err == nil {
		return bars
	}
	if ctx.Err() != nil {
		return nil
	}
	r.reportMissing("the chart of "+subscriberID, err)

	// If one shard is down, the other shards' counts are still worth showing.
	if len(bars) > 0 && slices.Max(bars) > 0 {
		return bars
	}
	return nil
}

const (
	// A busy handler is marked as quiet once it has been idle for quietAfter. The mark ends at
	// quietUntil, so that it outlasts an outage but doesn't stay forever on a handler that was
	// removed.
	quietAfter = 10 * time.Minute
	quietUntil = 24 * time.Hour

	// To decide whether a handler was busy, the time before its last event is split into buckets.
	bucketWidth = 5 * time.Minute
	bucketCount = 15

	// minBucketEvents is how many events make a bucket busy.
	minBucketEvents = 10

	// minBusyBuckets is how many busy buckets make a handler busy. It leaves room for a deployment
	// and for traffic that tails off, but excludes a 45-minute batch job, which touches only 10
	// buckets.
	minBusyBuckets = 11
)

// loadFlow checks whether events are flowing: it sets when each handler last processed an event,
// and marks the handlers that went quiet. Held messages and broker outages leave no trace in the
// database, so a busy handler that stops is the only sign of them here.
func (h *handlerActivity) loadFlow(ctx context.Context, store backend.Reader) error {
	for i := range h.subscribers {
		if err := h.subscribers[i].loadFlow(ctx, store, h.pauses); err != nil {
			return err
		}
	}

	for i := range h.pauses {
		if err := h.pauses[i].load(ctx, store); err != nil {
			return err
		}
	}
	return nil
}

func (s *Subscriber) loadFlow(ctx context.Context, store backend.Reader, pauses []PausedHandler) error {
	// Removed handlers pile up over time and can't be quiet, so they shouldn't cost a query.
	if time.Since(s.Newest) > quietUntil {
		return nil
	}

	lastProcessed, err := readLastProcessed(ctx, store, s.SubscriberID, s.Newest)
	if err != nil {
		return err
	}
	s.LastProcessed = lastProcessed

	idle := time.Since(lastProcessed)
	if idle < quietAfter || idle > quietUntil || containsPause(pauses, s.SubscriberID) {
		return nil
	}

	buckets, err := s.readBuckets(ctx, store)
	if err != nil {
		return err
	}
	busyBuckets := Filter(buckets, func(events int64) bool { return events >= minBucketEvents })
	s.IsQuiet = len(busyBuckets) >= minBusyBuckets

	if s.IsQuiet {
		s.isUsuallyIdle, err = s.wasIdleAtThisTime(ctx, store)
	}
	return err
}

// wasIdleAtThisTime keeps a handler that stops for the night or the weekend from counting as a
// problem. Users can exempt it from the alert, but have no way to tell the overview.
func (s *Subscriber) wasIdleAtThisTime(ctx context.Context, store backend.Reader) (bool, error) {
	const day = 24 * time.Hour

	for _, age := range []time.Duration{day, 7 * day} {
		end := time.Now().Add(-age)
		start := end.Add(-quietAfter)

		// Claims that have expired prove nothing.
		if s.Oldest.After(start) {
			break
		}

		claims, err := countClaims(ctx, store, s.SubscriberID, start, end, 1)
		if claims == 0 || err != nil {
			return err == nil, err
		}
	}
	return false, nil
}

// readBuckets counts the events in each bucket up to the handler's last event, across all shards.
func (s *Subscriber) readBuckets(ctx context.Context, store backend.Reader) ([]int64, error) {
	// A bucket's end is exclusive, and the last event has to be counted.
	end := s.LastProcessed.Add(time.Millisecond)
	start := end.Add(-bucketCount * bucketWidth)

	count := func(ctx context.Context, db backend.Database) ([][]int64, error) {
		return db.Queries.CountBetween(ctx, s.SubscriberID, start, end, bucketCount)
	}
	perShard, err := backend.Gather(ctx, store, backend.AllShards, count)
	if err != nil {
		return nil, err
	}
	if len(perShard) == 0 {
		return s.readBucketsFromCustomStore(ctx, store, end)
	}

	totals := make([]int64, bucketCount)
	for _, buckets := range perShard {
		for i, events := range buckets {
			totals[i] += events
		}
	}
	return totals, nil
}

// readBucketsFromCustomStore has only the Activity method to work with, which always counts up to
// the present. It asks for extra buckets to cover the time since end, and then drops them.
func (s *Subscriber) readBucketsFromCustomStore(
	ctx context.Context, store backend.Reader, end time.Time,
) ([]int64, error) {
	count := bucketCount + int(time.Since(end)/bucketWidth)

	buckets, err := store.Activity(ctx, s.SubscriberID, time.Duration(count)*bucketWidth, count)
	if err != nil {
		return nil, err
	}
	return buckets[:min(len(buckets), bucketCount)], nil
}
