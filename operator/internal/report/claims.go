package report

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// StatsOf returns a handler's entry in stats, or the zero value if the handler has no claims.
func StatsOf(stats []idempotency.SubscriberStats, subscriberID string) idempotency.SubscriberStats {
	for _, stat := range stats {
		if stat.SubscriberID == subscriberID {
			return stat
		}
	}
	return idempotency.SubscriberStats{}
}

// readLastProcessed returns when a handler last processed an event, ignoring the claims of
// discarded and skipped events. It falls back to newestClaim after an error, and for a custom
// store, which can't tell them apart.
func readLastProcessed(
	ctx context.Context, store backend.Reader, subscriberID string, newestClaim time.Time,
) (time.Time, error) {
	query := func(ctx context.Context, db backend.Database) ([]time.Time, error) {
		return db.Queries.LastProcessed(ctx, subscriberID)
	}
	times, err := backend.Gather(ctx, store, backend.AllShards, query)
	if err != nil || len(times) == 0 {
		return newestClaim, err
	}
	return slices.MaxFunc(times, time.Time.Compare), nil
}

// ClaimOutcome says how a claim came about, given its stored topic. A discard puts a prefix before
// the event's topic. A skip stores only the prefix, because it never sees the message.
func ClaimOutcome(storedTopic string) string {
	switch {
	case storedTopic == parked.DiscardedPrefix:
		return "skipped"
	case strings.HasPrefix(storedTopic, parked.DiscardedPrefix):
		return "discarded"
	default:
		return "processed"
	}
}

// TopicOf returns the topic that an event came from, or "" if the event was skipped.
func TopicOf(record *idempotency.Record) string {
	return strings.TrimPrefix(record.Topic, parked.DiscardedPrefix)
}

// ClaimReason returns a clause that explains why an event has a claim. subject is how the clause
// refers to the handler, such as "it".
func ClaimReason(record *idempotency.Record, subject string) string {
	if parking.IsDiscarded(record) {
		return "someone " + ClaimOutcome(record.Topic) + " the event " + display.Ago(record.ClaimedAt)
	}
	return subject + " processed the event " + display.Ago(record.ClaimedAt)
}

// ClaimCount formats a number of claims. It marks numbers that the store may have estimated, so
// that a low estimate doesn't look like lost events.
func ClaimCount(claims int64) string {
	const smallestEstimate = 1000

	if claims < smallestEstimate {
		return display.Count(claims)
	}
	return "~" + display.Count(claims)
}

// countClaims counts the claims that a handler made in a period, across all shards. The count is
// exact until it reaches limit. For a custom store, it's 0.
func countClaims(
	ctx context.Context, store backend.Reader, subscriberID string, from, to time.Time, limit int,
) (int, error) {
	countInShard := func(ctx context.Context, db backend.Database) ([]int, error) {
		return db.Queries.CountUpTo(ctx, subscriberID, from, to, limit)
	}
	counts, err := backend.Gather(ctx, store, backend.AllShards, countInShard)

	total := 0
	for _, count := range counts {
		total += count
	}
	return total, err
}
