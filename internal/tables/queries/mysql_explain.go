package queries

import (
	"context"
	"database/sql"
	"errors"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// InnoDB sizes an index range from about ten of its pages, without reading any rows. The result is
// exact if the range has no more pages than that. Otherwise, InnoDB extrapolates, doubles the
// result, and caps it at half the table.
const (
	// maxExactRange is the most claims that fit on those pages, given very short IDs.
	maxExactRange = 10_000

	// cappedShare is the share of the table from which a range counts as capped. It's a little
	// under half, because the table changes while it's being measured.
	cappedShare = 0.48

	// partsOfCappedRange keeps each part below the cap even if the range is the whole table.
	partsOfCappedRange = 5

	// indexTolerance is the factor by which the extrapolation can be off, since pages aren't
	// equally full.
	indexTolerance = 1.5
)

var errUnknownPlan = errors.New("EXPLAIN didn't return a row estimate for each SELECT")

// indexEstimate is what the optimizer's estimates imply about a subscriber's number of claims. It's
// rough, but doesn't depend on how the claims are spread over time.
type indexEstimate struct {
	// size is the number that InnoDB reported.
	size int64

	// likely is the best guess, and low and high are the other ways to interpret size.
	likely int64
	low    int64
	high   int64
}

// newIndexEstimate undoes InnoDB's doubling, allowing for a small range to have been exact.
func newIndexEstimate(size int64) indexEstimate {
	half := size / 2

	switch {
	case size < mySQLMaxCounted:
		return indexEstimate{size: size, likely: size, low: half, high: size}
	case size <= maxExactRange:
		return indexEstimate{size: size, likely: half, low: half, high: size}
	default:
		return indexEstimate{size: size, likely: half, low: half, high: half}
	}
}

// refine returns the sampled number of claims if it's plausible, and the likely number otherwise.
func (e indexEstimate) refine(sampled float64) int64 {
	if sampled < float64(e.low)/indexTolerance || sampled > float64(e.high)*indexTolerance {
		return e.likely
	}
	return int64(sampled)
}

// readIndexEstimates returns an estimate for each subscriber.
func (q *Queries) readIndexEstimates(
	ctx context.Context,
	stats []idempotency.SubscriberStats,
) ([]indexEstimate, error) {
	selects := []string{q.allClaims}
	for _, s := range stats {
		// The times exclude purged claims, which stay in the index while a backup can see them.
		selects = append(selects, tables.Bind(q.claimRange, s.SubscriberID, mySQLTime(s.Oldest), mySQLTime(s.Newest)))
	}

	sizes, err := q.explain(ctx, selects)
	if err != nil {
		return nil, err
	}
	tableSize, rangeSizes := sizes[0], sizes[1:]

	estimates := make([]indexEstimate, len(stats))
	remaining := tableSize
	weights := make(map[int]int64) // of the capped ranges, by position in stats

	for i, size := range rangeSizes {
		estimates[i] = newIndexEstimate(size)

		isCapped := size >= mySQLMaxCounted && float64(size) >= cappedShare*float64(tableSize)
		if !isCapped {
			remaining -= estimates[i].likely
			continue
		}

		sizeOfParts, err := q.explainInParts(ctx, stats[i])
		if err != nil {
			return nil, err
		}
		weights[i] = max(size, sizeOfParts)
	}

	shareRemaining(estimates, weights, remaining)
	return estimates, nil
}

// explainInParts sizes a subscriber's range in parts that are likely to stay below InnoDB's cap.
func (q *Queries) explainInParts(ctx context.Context, s idempotency.SubscriberStats) (int64, error) {
	var selects []string
	for _, part := range splitPeriod(s.Oldest, s.Newest, partsOfCappedRange) {
		selects = append(selects, tables.Bind(q.claimRange, s.SubscriberID, mySQLTime(part.start), mySQLTime(part.end)))
	}

	// The parts are identical if all the claims were made at the same time.
	sizes, err := q.explain(ctx, slices.Compact(selects))
	return sumOf(sizes), err
}

// explain returns the number of rows that the optimizer expects each SELECT to read.
func (q *Queries) explain(ctx context.Context, selects []string) ([]int64, error) {
	var sizes []int64
	scan := tables.EachRow(func(row *sql.Rows) error {
		size, err := scanPlannedRows(row)
		sizes = append(sizes, size)
		return err
	})

	for chunk := range slices.Chunk(selects, maxUnionSize) {
		if err := q.tables.Read(ctx, "explain format = traditional $1", []any{unionOf(chunk)}, scan); err != nil {
			return nil, err
		}
	}
	if len(sizes) != len(selects) {
		return nil, errUnknownPlan
	}
	return sizes, nil
}

// scanPlannedRows returns the "rows" column of EXPLAIN, whose position depends on the server.
func scanPlannedRows(row *sql.Rows) (int64, error) {
	columns, err := row.Columns()
	if err != nil {
		return 0, err
	}

	position := slices.Index(columns, "rows")
	if position < 0 {
		return 0, errUnknownPlan
	}

	var planned sql.NullInt64
	dest := slices.Repeat([]any{new(any)}, len(columns))
	dest[position] = &planned

	err = row.Scan(dest...)
	return planned.Int64, err
}

// shareRemaining corrects the estimates of capped ranges. All the ranges together make up the
// table, so the capped ones share the claims that the others leave, in proportion to their weights.
func shareRemaining(estimates []indexEstimate, weights map[int]int64, remaining int64) {
	var totalWeight float64
	for _, weight := range weights {
		totalWeight += float64(weight)
	}

	for i, weight := range weights {
		share := float64(weight) / totalWeight

		e := &estimates[i]
		e.likely = max(e.likely, int64(share*float64(remaining)))

		// The smaller the share, the more it depends on the weights, which are rough.
		margin := int64((1 - share) * float64(e.likely))
		e.low = e.likely - margin
		e.high = max(e.high, e.likely+margin)
	}
}
