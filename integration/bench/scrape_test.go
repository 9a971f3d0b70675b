package bench

import (
	"fmt"
	"math"
	"testing"

	"github.com/jackc/pgx/v5/stdlib"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// scrapedHandlers is the number of handlers that share the claims equally.
const scrapedHandlers = 10

// What does a metrics scrape cost in an old service with parking and an outbox? The benchmark also
// reports the largest error of idempotency_claims. It needs PostgreSQL 15 or later, and MariaDB.
//
// With ten handlers, a scrape read the same number of rows for 500,000 claims as for 5 million.
func BenchmarkScrape(b *testing.B) {
	// Log lines would break the lines of results.
	logtest.Default()

	sizes := []int{500_000}
	if isLong() {
		sizes = append(sizes, 5_000_000)
	}

	for _, claims := range sizes {
		b.Run(fmt.Sprint("db=postgresql/claims=", claims), func(b *testing.B) {
			measureScrapes(b, agedPostgreSQL(b, claims), claims)
		})
		b.Run(fmt.Sprint("db=mariadb/claims=", claims), func(b *testing.B) {
			measureScrapes(b, agedMariaDB(b, claims), claims)
		})
	}
}

// agedStore is a store with many claims. It has a single connection, whose reads the server counts.
type agedStore struct {
	store    metrics.Store
	rowsRead func() int64
}

func measureScrapes(b *testing.B, aged agedStore, claims int) {
	b.Helper()

	// The first scrape also prepares statements.
	counts := scrapeClaims(b, aged.store)
	require.Len(b, counts, scrapedHandlers)

	var worstError float64
	for _, count := range counts {
		worstError = max(worstError, math.Abs(count*scrapedHandlers/float64(claims)-1))
	}

	rowsBefore := aged.rowsRead()
	tripsBefore := roundTrips.Load()
	for b.Loop() {
		scrapeClaims(b, aged.store)
	}
	trips := roundTrips.Load() - tripsBefore
	rows := aged.rowsRead() - rowsBefore

	b.ReportMetric(float64(trips)/float64(b.N), "round-trips")
	b.ReportMetric(float64(rows)/float64(b.N)/scrapedHandlers, "rows/handler")
	b.ReportMetric(100*worstError, "%error")
}

// scrapeClaims returns the values of idempotency_claims. It uses a new collector each time, since a
// collector caches its gauges.
func scrapeClaims(b *testing.B, store metrics.Store) []float64 {
	b.Helper()

	registry := prometheus.NewRegistry()
	registry.MustRegister(metrics.New(store, 0))
	families, err := registry.Gather()
	require.NoError(b, err)

	gauges := make(map[string][]float64)
	for _, family := range families {
		for _, metric := range family.GetMetric() {
			gauges[family.GetName()] = append(gauges[family.GetName()], metric.GetGauge().GetValue())
		}
	}

	require.Equal(b, []float64{1}, gauges["idempotency_store_up"])
	return gauges["idempotency_claims"]
}

func agedPostgreSQL(b *testing.B, claims int) agedStore {
	b.Helper()

	db := setup(b, 0, 0)

	sqlDB := stdlib.OpenDBFromPool(db.pool)
	require.NoError(b, outbox.Migrate(b.Context(), sqlDB, outbox.WithSchema(db.schema)))
	require.NoError(b, sqlDB.Close())

	_, err := db.pool.Exec(b.Context(), `insert into `+db.schema+`.idempotency_claim
			(subscriber_id, event_id, topic, claimed_at)
		select 'shipping.handler-' || i % $1, lpad(i::text, 36, '0'), 'orders', now() - ($2 - i) * interval '100 ms'
		from generate_series(1, $2::int) i`, scrapedHandlers, claims)
	require.NoError(b, err)
	db.exec(b, "vacuum analyze %s.idempotency_claim")

	rowsRead := func() (rows int64) {
		_, err := db.pool.Exec(b.Context(), "select pg_stat_force_next_flush()")
		require.NoError(b, err)

		const query = `select (select sum(seq_tup_read) from pg_stat_user_tables where schemaname = $1)
			+ (select sum(idx_tup_read) from pg_stat_user_indexes where schemaname = $1)`
		require.NoError(b, db.pool.QueryRow(b.Context(), query, db.schema).Scan(&rows))
		return rows
	}
	return agedStore{store: db.store, rowsRead: rowsRead}
}

func agedMariaDB(b *testing.B, claims int) agedStore {
	b.Helper()

	const noTables = "do 0"
	db, store := setupMySQL(b, 1, 0, noTables)
	require.NoError(b, outbox.Migrate(b.Context(), db))
	db.SetMaxOpenConns(1)

	_, err := db.ExecContext(b.Context(), fmt.Sprintf(`insert into idempotency_claim
			(subscriber_id, event_id, topic, claimed_at)
		select concat('shipping.handler-', seq mod %d), lpad(seq, 36, '0'), 'orders',
			utc_timestamp(6) - interval (%[2]d - seq) / 10 second
		from seq_1_to_%[2]d;
		analyze table idempotency_claim`, scrapedHandlers, claims))
	require.NoError(b, err)

	rowsRead := func() (rows int64) {
		status := db.QueryRowContext(b.Context(), "show session status like 'Rows_read'")
		require.NoError(b, status.Scan(new(string), &rows))
		return rows
	}
	return agedStore{store: store, rowsRead: rowsRead}
}
