package operator

import (
	"context"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
)

const (
	// A handler's chart covers chartPeriod, with one bar for every 6 hours. web_page.html repeats
	// both values.
	chartPeriod = 14 * 24 * time.Hour
	chartBars   = 56

	// chartsTimeout bounds all charts together. They can take seconds when the database's cache is
	// cold, so the overview appears without the slow ones, and each reload gets further.
	chartsTimeout = 2 * time.Second
)

// subscriber is a handler's row in the overview.
type subscriber struct {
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
	subscribers []subscriber
	pauses      []pausedHandler
	flowError   string

	// isComplete is false if the statistics of any shard are missing.
	isComplete bool
}

// readHandlers reads each handler's statistics and chart, and checks whether its events are still
// flowing. If the statistics are incomplete, that check fails with the same error.
func (r *sectionReader) readHandlers(ctx context.Context) handlerActivity {
	stats, statsErr := queryWithTimeout(ctx, sectionTimeout, r.store.Stats)
	if statsErr != nil {
		r.reportMissing("subscribers", statsErr)
	}
	handlers := handlerActivity{subscribers: subscribersIn(stats), pauses: pausesIn(stats), isComplete: statsErr == nil}

	flowErr := withTimeout(ctx, sectionTimeout, func(ctx context.Context) error {
		// A shard that is down may have the newest events, so handlers would wrongly look quiet.
		if statsErr != nil {
			return statsErr
		}
		return handlers.loadFlow(ctx, r.store)
	})
	if flowErr != nil {
		handlers.flowError = flowErr.Error()
	}

	r.loadCharts(ctx, handlers.subscribers)
	return handlers
}

// subscribersIn leaves out the reserved subscriber IDs under which pauses are stored.
func subscribersIn(stats []idempotency.SubscriberStats) []subscriber {
	var subscribers []subscriber
	for _, stat := range stats {
		if !pause.Owns(stat.SubscriberID) {
			subscribers = append(subscribers, subscriber{SubscriberStats: stat, LastProcessed: stat.Newest})
		}
	}
	return subscribers
}

// loadCharts sets the Activity of each subscriber.
func (r *sectionReader) loadCharts(ctx context.Context, subscribers []subscriber) {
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
