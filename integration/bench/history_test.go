package bench

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/operator"
)

// How long does the search for an ordering key take? A tenth of the claims have one busy key, and the
// others are spread over orders that have about eight each. There are six handlers.
//
// The figures are medians in milliseconds, through the CLI and without its startup. Unlike --json, the
// text also scans for similar IDs, for up to half a second.
func BenchmarkHistory(b *testing.B) {
	// Log lines would break the lines of results.
	logtest.Default()

	sizes := []int{100_000}
	if isLong() {
		sizes = append(sizes, 10_000_000)
	}

	for _, claims := range sizes {
		b.Run(fmt.Sprint("db=postgresql/claims=", claims), func(b *testing.B) {
			db := setup(b, 2, 0)
			_, err := db.pool.Exec(b.Context(), `insert into `+db.schema+`.idempotency_claim
					(subscriber_id, event_id, topic, claimed_at, ordering_key)
				select 'shop.handler-' || i % 6, lpad((i / 6)::text, 36, '0'), 'orders', now() - ($1 - i) * interval '10 ms',
					convert_to(case when i / 6 % 10 = 0 then 'busy' else 'order-' || i / 8 end, 'UTF8')
				from generate_series(1, $1::int) i`, claims)
			require.NoError(b, err)
			db.exec(b, "vacuum analyze %s.idempotency_claim")

			measureSearches(b, db.store, claims)
		})
		b.Run(fmt.Sprint("db=mariadb/claims=", claims), func(b *testing.B) {
			const noTables = "do 0"
			db, store := setupMySQL(b, 2, 0, noTables)
			_, err := db.ExecContext(b.Context(), fmt.Sprintf(`insert into idempotency_claim
					(subscriber_id, event_id, topic, claimed_at, ordering_key)
				select concat('shop.handler-', seq mod 6), lpad(seq div 6, 36, '0'), 'orders',
					utc_timestamp(6) - interval (%[1]d - seq) / 100 second,
					if(seq div 6 mod 10 = 0, 'busy', concat('order-', seq div 8))
				from seq_1_to_%[1]d;
				analyze table idempotency_claim`, claims))
			require.NoError(b, err)

			measureSearches(b, store, claims)
		})
	}
}

func measureSearches(b *testing.B, store interface {
	operator.Store
	stores.Source
}, claims int,
) {
	b.Helper()
	require.NoError(b, stores.SaveKeyName(b.Context(), store, "order_id"))

	// Each round asks for another order and period, whose pages may not be in memory.
	const rounds = 15
	order := func(round int) string { return fmt.Sprint("order-", (round+1)*claims/8/(rounds+1)) }
	earlier := func(round int) string {
		age := time.Duration((round+1)*claims/(rounds+2)) * 10 * time.Millisecond
		return time.Now().Add(-age).Format(time.RFC3339)
	}

	for name, args := range map[string]func(round int) []string{
		"order-json-ms":   func(round int) []string { return []string{"event", order(round), "--json"} },
		"order-text-ms":   func(round int) []string { return []string{"event", order(round)} },
		"busy-latest-ms":  func(int) []string { return []string{"event", "busy"} },
		"busy-earlier-ms": func(round int) []string { return []string{"event", "busy", "--before", earlier(round)} },
	} {
		var times []float64
		for round := range rounds {
			var out strings.Builder
			began := time.Now()
			require.NoError(b, operator.Run(b.Context(), store, args(round), nil, &out))

			times = append(times, float64(time.Since(began))/float64(time.Millisecond))
			require.Contains(b, out.String(), "shop.handler-", args(round))
		}

		slices.Sort(times)
		b.ReportMetric(times[rounds/2], name)
	}
	b.ReportMetric(0, "ns/op")
}
