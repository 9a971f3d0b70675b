package statementtest

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// requireClaims checks the number of claims that Stats reports for each subscriber.
func (db *database) requireClaims(t *testing.T, intercept interceptor, want ...int) {
	var stats []idempotency.SubscriberStats
	_, err := db.during(intercept, func() (err error) {
		stats, err = db.store.Stats(t.Context())
		return err
	})

	require.NoError(t, err)
	require.Len(t, stats, len(want))
	for i, claims := range want {
		require.InEpsilon(t, claims, stats[i].Claims, 0.03, "%s has %d claims", stats[i].SubscriberID, stats[i].Claims)
	}
}

func testStatsOfManyClaims(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	start := time.Now().Add(-day)
	db.addClaims(t, "few", 10, start, time.Second)
	stats := func() error { return dbtest.ErrorOf(db.store.Stats(t.Context())) }
	require.Len(t, db.statementsOf(t, stats), 1, "an exact count needs no estimate")

	db.addClaims(t, "steady", 11_000, start, time.Second)
	db.requireClaims(t, passAll, 10, 11_000)

	sent := db.statementsOf(t, stats)
	require.Len(t, sent, 2)
	for i, query := range sent {
		_, err := db.during(failingAt(i, errRefused), stats)
		require.ErrorIs(t, err, errRefused, query)
	}
}

// plans are queries that stand in for successive EXPLAIN statements.
type plans []string

// plan returns a query with the given row estimates.
func plan(sizes ...any) string {
	selects := make([]string, len(sizes))
	for i, size := range sizes {
		selects[i] = fmt.Sprintf("select 1 as id, %v as `rows`, '' as extra", size)
	}
	return strings.Join(selects, " union all ")
}

func (p *plans) intercept(_ context.Context, query string) (string, error) {
	if !strings.HasPrefix(query, "explain") {
		return query, nil
	}
	if len(*p) == 0 {
		return "", errRefused
	}

	next := (*p)[0]
	*p = (*p)[1:]
	return next, nil
}

// InnoDB's estimates depend on its pages, so this scenario dictates them. The first plan has the
// sizes of the table and the three subscribers. Further plans have the parts of a capped range.
func testStatsFollowPlans(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	stats := func() error { return dbtest.ErrorOf(db.store.Stats(t.Context())) }
	require.Len(t, db.statementsOf(t, stats), 1, "an empty table needs no plan")

	start := time.Now().Add(-day)
	db.addClaims(t, "few", 10, start, time.Second)
	require.Len(t, db.statementsOf(t, stats), 3, "a small table is listed, explained and counted")

	// A burst can't be sampled. The last sample of the steady traffic finds too few claims.
	db.addClaims(t, "burst", 1500, start, 0)
	db.addClaims(t, "steady", 9000, start, time.Second)
	db.addClaims(t, "steady", 1, start.Add(9900*time.Second), 0)

	const huge, countLimit = 1_000_000, 1000
	parts := func(size int) string { return plan(size, size, size, size, size) }

	for name, c := range map[string]struct {
		plans         plans
		burst, steady int
	}{
		"Doubled":            {plans{plan(huge, 3000, 10, 18_000)}, 1500, 9000},
		"Exact":              {plans{plan(huge, 1500, 10, 10_000)}, 1500, 9000},
		"TooLargeToBeExact":  {plans{plan(huge, 3000, 10, 10_002)}, 1500, 5001},
		"AroundTheLimit":     {plans{plan(huge, 2000, 1999, 999)}, 1000, 9000},
		"Stale":              {plans{plan(1, 1, 1, 1)}, countLimit, 9000},
		"Null":               {plans{plan(huge, 3000, "null", 18_000)}, 1500, 9000},
		"HighSample":         {plans{plan(huge, 3000, 10, 6400)}, 1500, 9000},
		"TooHighSample":      {plans{plan(huge, 3000, 10, 5600)}, 1500, 2800},
		"LowSample":          {plans{plan(huge, 3000, 10, 26_000)}, 1500, 9000},
		"TooLowSample":       {plans{plan(huge, 3000, 10, 28_000)}, 1500, 14_000},
		"CappedGetsTheRest":  {plans{plan(30_000, 14_500, 10, 14_000), plan(14_500)}, 23_000, 9000},
		"CappedShareByParts": {plans{plan(60_000, 30_000, 10, 30_000), plan(1), parts(18_000)}, 15_000, 45_000},
		"SampleBelowAShare":  {plans{plan(36_000, 18_000, 10, 18_000), plan(1), parts(1)}, 18_000, 9000},
		"SampleAboveAShare":  {plans{plan(10_000, 5000, 10, 5000), plan(1), parts(1)}, 5000, 9000},
		"StaleTableSize":     {plans{plan(4000, 3000, 10, 10_000), plan(1), parts(1)}, 1500, 9000},
		"PartsFail":          {plans{plan(30_000, 14_500, 10, 14_000)}, countLimit, 9000},
		"TooFewRows":         {plans{plan(huge, 3000)}, countLimit, 9000},
		"TooManyRows":        {plans{plan(huge, 3000, 10, 18_000, 1)}, countLimit, 9000},
		"NotANumber":         {plans{plan(huge, 3000, 10, "'many'")}, countLimit, 9000},
		"OtherFormat":        {plans{"select 'a tree'"}, countLimit, 9000},
	} {
		t.Run(name, func(t *testing.T) {
			db.requireClaims(t, c.plans.intercept, c.burst, 10, c.steady)
			require.Empty(t, c.plans)
		})
	}

	// With this plan, each subscriber's claims are counted in a different way.
	for _, text := range []string{"unpublished", ") few", ") parts", "timestampdiff"} {
		mixed := plans{plan(huge, 1, 10, 18_000)}
		_, err := db.during(func(ctx context.Context, query string) (string, error) {
			if strings.Contains(query, text) {
				return "", errRefused
			}
			return mixed.intercept(ctx, query)
		}, stats)

		require.ErrorIs(t, err, errRefused, text)
	}
}

// Trouble with one table of delayed messages must not hide the tables that are read after it.
func testDelayedStats(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	ctx := t.Context()
	apart, apartSchema := d.Apart(t)
	require.NoError(t, outbox.Migrate(ctx, db.admin, outbox.WithName("a")))
	require.NoError(t, outbox.Migrate(ctx, db.admin, outbox.WithName("b"), outbox.WithDelays()))
	require.NoError(t, outbox.Migrate(ctx, db.admin, outbox.WithName("c"), outbox.WithDelays()))
	require.NoError(t, outbox.Migrate(ctx, apart, outbox.WithName("apart"), outbox.WithDelays()))

	const own = "idempotency_b_outbox"
	elsewhere := apartSchema + ".idempotency_apart_outbox"
	locked, denied, dropped := db.serverError("55P03", 1205), db.serverError("42501", 1142), db.serverError("42P01", 1146)
	unreadable := &idempotency.DelayedStats{IsUnreadable: true}

	for name, c := range map[string]struct {
		outbox, table  string
		fault, wantErr error
		want           *idempotency.DelayedStats
	}{
		"Fails":            {own, "_b_outbox_delayed", errRefused, errRefused, unreadable},
		"Locked":           {own, "_b_outbox_delayed", locked, locked, unreadable},
		"Denied":           {own, "_b_outbox_delayed", denied, nil, unreadable},
		"Dropped":          {own, "_b_outbox_delayed", dropped, nil, nil},
		"FailsElsewhere":   {elsewhere, "_apart_outbox_delayed", errRefused, errRefused, unreadable},
		"LockedElsewhere":  {elsewhere, "_apart_outbox_delayed", locked, nil, unreadable},
		"UnreadableOutbox": {own, "_b_outbox ", denied, nil, nil},
		"EarlierOneFails":  {own, "_a_outbox ", errRefused, errRefused, &idempotency.DelayedStats{}},
	} {
		intercept := func(_ context.Context, query string) (string, error) {
			isRead := strings.Contains(query, " order by ")
			isOurs := strings.Contains(query, db.schema) || strings.Contains(query, apartSchema)

			switch {
			case isRead && !isOurs:
				// The store also finds the outboxes of other tests.
				return "", dropped
			case isRead && strings.Contains(query, c.table):
				return "", c.fault
			default:
				return query, nil
			}
		}

		delayed := make(map[string]*idempotency.DelayedStats)
		_, err := db.during(intercept, func() error {
			all, err := db.store.ListOutboxes(ctx)
			for _, stats := range all {
				delayed[stats.Name] = stats.Delayed
			}
			return err
		})

		require.ErrorIs(t, err, c.wantErr, name)
		require.Contains(t, delayed, c.outbox, name)
		require.Equal(t, c.want, delayed[c.outbox], name)
		require.Equal(t, &idempotency.DelayedStats{}, delayed["idempotency_c_outbox"], name)
	}
}
