package operator

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/parking"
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

// status is the overview: what needs attention, and what each handler has done recently. It's the
// web UI's front page and the output of the status command.
type status struct {
	lists

	Subscribers []subscriber

	// FlowError says why the check for quiet handlers failed. It's kept out of Missing, which
	// decides the first line and the exit code of the status command.
	FlowError string

	// failed has the events in failureGroups, newest first.
	failed []failure

	// These have the same meaning as in [problemSet].
	hasForbiddenOutbox bool
	hasFailureLog      bool
	isTruncated        bool

	// isParkingDenied is true if MySQL denied access to the parking tables, which it does whether
	// or not they exist.
	isParkingDenied bool
}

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
}

// readStatus reads the overview for a page, counting from 1. It doesn't fail: any errors are part
// of the result.
func readStatus(ctx context.Context, store Store, page int) *status {
	r := &sectionReader{store: store}

	problems := r.readProblems(ctx, page)
	failed := problems.standaloneFailures()

	summary := r.readParkingSummary(ctx, page)
	handlers := r.readHandlers(ctx)

	return &status{
		lists: lists{
			Pauses:         handlers.pauses,
			Outboxes:       problems.outboxes,
			parkingStats:   summary.stats,
			Dropped:        problems.dropped,
			Missing:        r.missing,
			page:           page,
			uncertainCalls: problems.uncertainCalls,
			failureGroups:  groupFailures(failed),
			unpublished:    problems.unpublished,
			parkedGroups:   summary.groups,
		},
		Subscribers:        handlers.subscribers,
		FlowError:          handlers.flowError,
		failed:             failed,
		hasForbiddenOutbox: problems.hasForbiddenOutbox,
		hasFailureLog:      problems.hasFailureLog,
		isTruncated:        problems.isTruncated,
		isParkingDenied:    summary.isDenied,
	}
}

// parkingSummary is the part of the overview that comes from the parking tables.
type parkingSummary struct {
	stats    []parking.Stats
	groups   []parkedGroup
	isDenied bool
}

// readParkingSummary runs its two queries concurrently, because each of them scans all parked
// events.
func (r *sectionReader) readParkingSummary(ctx context.Context, page int) parkingSummary {
	var (
		groupReader = &sectionReader{store: r.store}
		groups      []parkedGroup
		wg          sync.WaitGroup
	)
	wg.Go(func() {
		groups = groupReader.readParkedGroups(ctx, page)
	})
	stats := r.readParkingStats(ctx)
	wg.Wait()

	r.missing = append(r.missing, groupReader.missing...)
	r.reportForbiddenParking()

	return parkingSummary{
		stats:    stats,
		groups:   groups,
		isDenied: errors.Is(r.lastParkingErr, parked.ErrMissingOrNoAccess),
	}
}

func (r *sectionReader) readParkedGroups(ctx context.Context, page int) []parkedGroup {
	return readParkingSection(ctx, r, "parked events",
		func(ctx context.Context, table *parking.Table) ([]parkedGroup, error) {
			return listParkedGroups(ctx, table, page)
		})
}

func (r *sectionReader) readParkingStats(ctx context.Context) []parking.Stats {
	return readParkingSection(ctx, r, "the number of parked events",
		func(ctx context.Context, table *parking.Table) ([]parking.Stats, error) {
			return table.Stats(ctx)
		})
}

// handlerActivity is the part of the overview that comes from the claims table.
type handlerActivity struct {
	subscribers []subscriber
	pauses      []pausedHandler
	flowError   string
}

func (r *sectionReader) readHandlers(ctx context.Context) handlerActivity {
	stats, statsErr := queryWithTimeout(ctx, sectionTimeout, r.store.Stats)
	if statsErr != nil {
		r.reportMissing("subscribers", statsErr)
	}
	handlers := handlerActivity{subscribers: subscribersIn(stats), pauses: pausesIn(stats)}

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
