package queries

import (
	"context"
	"database/sql"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

const (
	// samplesPerSubscriber is the number of points in a subscriber's history at which its rate is
	// measured. It's a prime, so that the points fall on different times of day with any usual
	// retention.
	samplesPerSubscriber = 11

	// claimsPerSample is the number of claims that are timed at each of those points.
	claimsPerSample = 70

	// maxUnionSize limits the SELECTs in one statement, since the server keeps all their plans in
	// memory at once.
	maxUnionSize = 250
)

// uncounted is a subscriber whose number of claims has yet to be filled in.
type uncounted struct {
	*idempotency.SubscriberStats

	index indexEstimate
}

// countOnMySQL fills in each subscriber's number of claims. Counting and sampling each read up to
// 1,000 claims, so it lets the optimizer's estimate decide which of the two a subscriber needs.
func (q *Queries) countOnMySQL(ctx context.Context, stats []idempotency.SubscriberStats) error {
	if len(stats) == 0 {
		return nil
	}

	estimates, err := q.readIndexEstimates(ctx, stats)
	if err != nil {
		// A proxy may not support EXPLAIN, so count without it. If the database is down, counting
		// fails too and reports that.
		estimates = make([]indexEstimate, len(stats))
	}

	var small, large []uncounted
	for i, estimate := range estimates {
		subscriber := uncounted{SubscriberStats: &stats[i], index: estimate}
		if estimate.likely < mySQLMaxCounted {
			small = append(small, subscriber)
		} else {
			large = append(large, subscriber)
		}
	}

	if err := q.countSmall(ctx, small); err != nil {
		return err
	}
	return q.sampleLarge(ctx, large)
}

// countSmall counts the claims of subscribers that appear to have few.
func (q *Queries) countSmall(ctx context.Context, subscribers []uncounted) error {
	selects := make([]string, len(subscribers))
	for i, s := range subscribers {
		selects[i] = tables.Bind(q.countRange, s.SubscriberID, mySQLTime(s.Oldest), mySQLTime(s.Newest), i)
	}

	counts, err := q.readNumbers(ctx, selects)
	if err != nil {
		return err
	}

	for i, s := range subscribers {
		s.Claims = counts[i]
		if s.Claims < mySQLMaxCounted {
			continue
		}

		// Half the reported size is too low, so InnoDB probably didn't double it.
		if s.index.size >= mySQLMaxCounted {
			s.Claims = s.index.size
			continue
		}

		// The count has disproved the optimizer, whose statistics must be missing or stale.
		if err := q.estimateFromParts(ctx, s.SubscriberStats); err != nil {
			return err
		}
	}
	return nil
}

// sampleLarge estimates each subscriber's claims from its rate at a few points in time. That's
// precise for steady traffic but can be far off for bursts, so the index has to confirm the result.
func (q *Queries) sampleLarge(ctx context.Context, subscribers []uncounted) error {
	var selects []string
	for _, s := range subscribers {
		for _, part := range splitPeriod(s.Oldest, s.Newest, samplesPerSubscriber) {
			from, to := mySQLTime(part.start), mySQLTime(s.Newest)
			selects = append(selects, tables.Bind(q.timeSample, s.SubscriberID, from, to, len(selects)))
		}
	}

	micros, err := q.readNumbers(ctx, selects)
	if err != nil {
		return err
	}

	samples := slices.Collect(slices.Chunk(micros, samplesPerSubscriber))
	for i, s := range subscribers {
		sampled := averageRate(samples[i]) * s.Newest.Sub(s.Oldest).Seconds()
		s.Claims = max(s.index.refine(sampled), mySQLMaxCounted)
	}
	return nil
}

// averageRate returns the claims per second, given how many microseconds each sample took. A sample
// without a duration adds nothing.
func averageRate(samples []int64) float64 {
	var sum float64
	for _, micros := range samples {
		if micros > 0 {
			took := time.Duration(micros) * time.Microsecond
			sum += claimsPerSample / took.Seconds()
		}
	}
	return sum / float64(len(samples))
}

// readNumbers runs SELECTs that each return their own position in the list and a number. It returns
// the numbers in the order of the list, with 0 for NULL.
func (q *Queries) readNumbers(ctx context.Context, selects []string) ([]int64, error) {
	numbers := make([]int64, len(selects))
	scan := tables.EachRow(func(row *sql.Rows) error {
		var (
			position int
			number   sql.NullInt64
		)
		if err := row.Scan(&position, &number); err != nil {
			return err
		}
		numbers[position] = number.Int64
		return nil
	})

	for chunk := range slices.Chunk(selects, maxUnionSize) {
		if err := q.tables.Read(ctx, "$1", []any{unionOf(chunk)}, scan); err != nil {
			return nil, err
		}
	}
	return numbers, nil
}

// unionOf joins SELECTs whose arguments are already bound.
func unionOf(selects []string) tables.BoundSQL {
	return tables.BoundSQL(strings.Join(selects, " union all "))
}

func mySQLTime(t time.Time) string {
	return t.UTC().Format(tables.MySQLTimeLayout)
}
