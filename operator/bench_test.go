package operator_test

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// BenchmarkPage shows 100,000 parked events of 1 KB, with 50,000 keys and 10 groups.
func BenchmarkPage(b *testing.B) {
	config := pgtest.Config(b, 2)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(b)
	pool := pgtest.Open(b, config)
	require.NoError(b, postgres.Migrate(b.Context(), pool))
	store, err := postgres.New(b.Context(), pool)
	require.NoError(b, err)
	require.NoError(b, parking.Migrate(b.Context(), store))
	_, err = pool.Exec(b.Context(), `insert into idempotency_parked_name (name, revision, events) values ('ship', 100000, 100000);
		insert into idempotency_parked (name, line, place, line_events, bytes, event_hash, content_hash, state, error_group, joined,
			attempts, failures, despite_claim, parked_at, failed_at, due_at, subscriber_id, event_id, error, metadata, payload)
		select 'ship', md5((i / 2)::text), i, 2 - i % 2 * 2, 1000, md5(i::text), '', (array['stuck', 'behind'])[i % 2 + 1], lpad((i % 20)::text, 16, '0'), i,
			1, 1, false, 1, 1, 0, 'ship', 'order/' || i, 'timeout', '{}', repeat('x', 1000)::bytea from generate_series(0, 99999) i;
		analyze idempotency_parked`)
	require.NoError(b, err)
	page := operator.Handler(store, anybody)

	for _, view := range []struct{ name, query, want string }{
		{"Overview", "", "5,000 events"},
		{"Group", "?of=ship&group=0000000000000002", "order/22"},
		{"Event", "?parked=99999", "xxx"},
		{"Search", "?event=r/99998", "order/99998"},
	} {
		b.Run(view.name, func(b *testing.B) {
			var w *httptest.ResponseRecorder
			for b.Loop() {
				w = httptest.NewRecorder()
				page.ServeHTTP(w, httptest.NewRequestWithContext(b.Context(), http.MethodGet, "/"+view.query, nil))
			}
			require.Contains(b, w.Body.String(), view.want)
			require.NotContains(b, w.Body.String(), "could not be read")
			b.ReportMetric(float64(w.Body.Len()), "bytes/page")
		})
	}
}
