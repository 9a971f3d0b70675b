package tables

import (
	"context"
	"database/sql"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency"
)

// Find implements [idempotency.Operator].
func (t *Tables) Find(ctx context.Context, eventID string) (records []*idempotency.Record, err error) {
	if !utf8.ValidString(eventID) || strings.ContainsRune(eventID, 0) {
		// No event has such an ID, and the database may refuse the text.
		return nil, nil
	}
	var subscriberIDs []string
	err = t.read(ctx, t.subscribersOf, []any{eventID}, func(rows *sql.Rows) error {
		for rows.Next() {
			var id string
			if err := rows.Scan(&id); err != nil {
				return err
			}
			subscriberIDs = append(subscriberIDs, id)
		}
		return rows.Err()
	})
	for _, id := range subscriberIDs {
		record, lookupErr := t.Lookup(ctx, idempotency.Key{SubscriberID: id, EventID: eventID})
		if lookupErr != nil {
			return nil, lookupErr
		}
		if record != nil {
			records = append(records, record)
		}
	}
	return records, describe("find an event", err)
}

// Activity implements [idempotency.Operator].
func (t *Tables) Activity(ctx context.Context, subscriberID string, period time.Duration, parts int) ([]int64, error) {
	// The database's clock may be ahead.
	now := time.Now().Add(time.Second)
	counts, err := t.count(ctx, subscriberID, now.Add(-period), now, parts)
	return counts, describe("count claims by time", err)
}

// estimate replaces the number of claims if [Statements] have not counted all of them.
func (t *Tables) estimate(ctx context.Context, s *idempotency.SubscriberStats) error {
	if t.statsLimit == 0 || s.Claims < t.statsLimit {
		return nil
	}
	parts, err := t.count(ctx, s.SubscriberID, s.Oldest, s.Newest, 50)
	total := int64(0)
	for _, n := range parts {
		total += n
	}
	s.Claims = max(s.Claims, total)
	return err
}

// count estimates the number of claims in equal parts of a time. Reading all of them takes seconds if there are millions. So it
// counts up to 60, and concludes the rest from how long the first 30 and the last 30 took. With only one of them, a burst at that
// end would count for the whole part.
func (t *Tables) count(ctx context.Context, subscriberID string, from, to time.Time, parts int) ([]int64, error) {
	length := to.Sub(from) / time.Duration(parts)
	bounds := make(boundList, parts)
	for i := range bounds {
		first := from.Add(time.Duration(i) * length).UTC()
		bounds[i] = [2]string{first.Format(sqliteTime), first.Add(length).Format(sqliteTime)}
	}
	counts := make([]int64, 0, parts)
	err := t.read(ctx, t.parts, []any{subscriberID, bounds}, func(rows *sql.Rows) error {
		for rows.Next() {
			var n int64
			var early, late time.Time
			if err := rows.Scan(&n, Timestamp{&early}, Timestamp{&late}); err != nil {
				return err
			}
			if n == 60 {
				first := from.Add(time.Duration(len(counts)) * length)
				sampled := early.Sub(first) + first.Add(length).Sub(late)
				n = max(n, int64(60*float64(length)/float64(max(sampled, time.Millisecond))))
			}
			counts = append(counts, n)
		}
		return rows.Err()
	})
	return counts, err
}
