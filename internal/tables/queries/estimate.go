package queries

import (
	"context"
	"database/sql"
	"encoding/json"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// sampleSize is the number of claims at which [Statements.parts] stops counting.
const sampleSize = 60

// estimateCounts divides a period into equal parts and estimates the number of claims in each. On
// error, it also returns the counts read so far.
//
// Counting millions of claims takes seconds, so a part is counted exactly only up to 60. Beyond
// that, the count is extrapolated from how long its first 30 and last 30 claims took. Sampling both
// ends keeps a burst at one end from being applied to the whole part.
func (q *Queries) estimateCounts(
	ctx context.Context,
	subscriberID string,
	from, to time.Time,
	partCount int,
) ([]int64, error) {
	if partCount <= 0 {
		return nil, nil
	}

	parts := splitPeriod(from, to, partCount)
	query, args := q.partsQuery(subscriberID, parts)

	counts := make([]int64, 0, partCount)
	err := q.tables.Read(ctx, query, args, tables.EachRow(func(row *sql.Rows) error {
		var sample partSample
		err := row.Scan(&sample.count, tables.Timestamp{To: &sample.early}, tables.Timestamp{To: &sample.late})
		if err != nil {
			return err
		}

		// The query returns one row per part, in order.
		part := parts[len(counts)]
		counts = append(counts, sample.extrapolate(part))
		return nil
	}))
	return counts, err
}

// timeRange is one part of a period. It includes its start and excludes its end.
type timeRange struct {
	start time.Time
	end   time.Time
}

// splitPeriod divides a period into parts of equal length, in UTC.
func splitPeriod(from, to time.Time, partCount int) []timeRange {
	length := to.Sub(from) / time.Duration(partCount)

	parts := make([]timeRange, partCount)
	for i := range parts {
		start := from.Add(time.Duration(i) * length).UTC()
		parts[i] = timeRange{start: start, end: start.Add(length)}
	}
	return parts
}

// partsQuery returns the query that samples a subscriber's claims in each part, along with its
// arguments.
func (q *Queries) partsQuery(subscriberID string, parts []timeRange) (string, []any) {
	switch q.tables.Dialect.(type) {
	case tables.MySQL, tables.Vitess:
		return mySQLPartsQuery(q.parts, subscriberID, parts)
	default:
		return q.parts, []any{subscriberID, partsAsJSON(parts)}
	}
}

// mySQLPartsQuery repeats partQuery, which samples a single part, for each of the parts. MySQL
// can't join a list of parts as the other databases do, because it uses an index for a range only
// if the bounds are constants.
func mySQLPartsQuery(partQuery, subscriberID string, parts []timeRange) (string, []any) {
	// MySQL's times have no time zone.
	const layout = "2006-01-02T15:04:05.000"

	selects := make([]string, len(parts))
	for i, part := range parts {
		selects[i] = tables.Bind(partQuery, subscriberID, part.start.Format(layout), part.end.Format(layout))
	}

	return "select claims, concat(early), concat(late) from ($1) parts order by first", []any{unionOf(selects)}
}

// partsAsJSON encodes the parts as an array of [start, end] pairs. It uses SQLite's time format,
// which PostgreSQL can parse too.
func partsAsJSON(parts []timeRange) string {
	pairs := make([][2]string, len(parts))
	for i, part := range parts {
		pairs[i] = [2]string{part.start.Format(tables.SQLiteTimeLayout), part.end.Format(tables.SQLiteTimeLayout)}
	}

	// Marshaling strings can't fail.
	data, _ := json.Marshal(pairs)
	return string(data)
}

// partSample is what the database reports about the claims in one part of a period.
type partSample struct {
	count int64     // the number of claims, up to sampleSize
	early time.Time // the time of the 30th claim from the start
	late  time.Time // the time of the 30th claim from the end
}

// extrapolate estimates the number of claims in the whole part.
func (s partSample) extrapolate(part timeRange) int64 {
	isCapped := s.count == sampleSize
	if !isCapped {
		return s.count
	}

	// The lower bound avoids dividing by zero.
	sampled := max(s.early.Sub(part.start)+part.end.Sub(s.late), time.Millisecond)
	length := part.end.Sub(part.start)

	estimate := int64(sampleSize * float64(length) / float64(sampled))
	return max(s.count, estimate)
}
