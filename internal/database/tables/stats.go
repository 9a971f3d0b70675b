package tables

import (
	"cmp"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

// SumStats combines the statistics of several shards, ordered by subscriber ID.
func SumStats(all []idempotency.SubscriberStats) (stats []idempotency.SubscriberStats) {
	slices.SortStableFunc(all, func(a, b idempotency.SubscriberStats) int { return cmp.Compare(a.SubscriberID, b.SubscriberID) })
	for _, next := range all {
		if len(stats) == 0 || stats[len(stats)-1].SubscriberID != next.SubscriberID {
			stats = append(stats, next)
			continue
		}
		sum := &stats[len(stats)-1]
		sum.Claims += next.Claims
		sum.Unpublished += next.Unpublished
		sum.Oldest, sum.OldestUnpublished = earlier(sum.Oldest, next.Oldest), earlier(sum.OldestUnpublished, next.OldestUnpublished)
		if next.Newest.After(sum.Newest) {
			sum.Newest = next.Newest
		}
	}
	return stats
}

// earlier returns the earlier time. It ignores the zero time, which a shard without such events reports.
func earlier(a, b time.Time) time.Time {
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		return b
	}
	return a
}
