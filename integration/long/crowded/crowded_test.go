// Package crowded measures the operator page and a scrape on large tables. It needs PostgreSQL and MySQL.
package crowded_test

import (
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/require"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/metrics"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// TestLargeTables logs the times. The tables have no statistics yet, as after a sudden incident.
//
//nolint:paralleltest // The databases would slow each other down.
func TestLargeTables(t *testing.T) {
	for _, d := range (dbtest.Drivers{dbtest.PGX, dbtest.MySQL, dbtest.Modernc}) {
		t.Run(d.Name, func(t *testing.T) {
			s := d.OpenSmall(t, 2)
			fill(t, s)
			page := operator.Handler(s.Store, func(*http.Request) (string, bool) { return "ann", true })
			// A new collector has no cached values.
			scrape := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				registry := prometheus.NewRegistry()
				registry.MustRegister(metrics.New(s.Store, 0))
				promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(w, r)
			})

			for _, view := range []struct {
				name        string
				handler     http.Handler
				query, want string
			}{
				{"overview", page, "", `100,00\d problems need attention`},
				{"quiet handler", page, "", `last event \d+ minutes ago`},
				{"scrape", scrape, "", "idempotency_store_up 1"},
				{"group", page, "?of=ship&group=0000000000000002", "parked/22"},
				{"event", page, "?event=parked/99999", "x{10}"},
				{"search", page, "?event=O-104", `search covered [^,]*`},
			} {
				var times []time.Duration
				var body string
				for range 3 {
					w, began := httptest.NewRecorder(), time.Now()
					view.handler.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/"+view.query, nil))
					times, body = append(times, time.Since(began).Round(10*time.Millisecond)), w.Body.String()
				}
				t.Log(view.name, times, regexp.MustCompile(view.want+`|\w[\w ]*: the database took`).FindAllString(body, 3))
				require.Regexp(t, view.want, body)
			}
		})
	}
}

// fill stores 3 million claims of 3 subscribers over 12 days, 100,000 parked events and a million messages in an outbox. Each payload has 1 KB.
// One subscriber went quiet half an hour ago.
func fill(t *testing.T, s dbtest.Subject) {
	t.Helper()
	s.Exec(t, "create table n (i integer primary key)")
	s.Exec(t, "insert into n with recursive r (i) as (select 0 union all select i + 1 from r where i < 999) select i from r")
	const million = " from (select a.i * 1000 + b.i as i from n a cross join n b) numbers"
	payload := strings.Repeat("x", 1000)
	envelope := `'{"destination_topic":"labels","payload":"` + base64.StdEncoding.EncodeToString([]byte(payload)) + `"}'`
	ago, messages := "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -i || ' seconds')", ""
	switch {
	case s.Is("PostgreSQL"):
		ago, messages = "now() - make_interval(secs => i)", "(created_at, payload, uuid, transaction_id) select '2020-01-01', "+envelope+", '', '1'"
	case s.Is("MySQL"):
		ago, messages = "utc_timestamp(6) - interval i second", "(created_at, envelope) select '2020-01-01', "+envelope
	}

	bytes := func(text string) string { return "'" + text + "'" }
	if s.Is("SQLite") {
		bytes = func(text string) string { return "cast('" + text + "' as blob)" }
	}
	s.Exec(t, "insert into idempotency_parked_name (name, revision, events) values ('ship', 100000, 100000)")
	s.Exec(t, `insert into idempotency_parked (name, line, place, line_events, bytes, event_hash, content_hash, state, error_group, joined,
			attempts, failures, despite_claim, parked_at, failed_at, due_at, subscriber_id, event_id, topic, error, metadata, payload)
		select 'ship', i, i, 1, 1000, i, '', 'stuck', concat('000000000000000', i % 10), i, 1, 1, false, 1, 1, i, 'ship', concat('parked/', i), `+
		strings.Join([]string{bytes("orders"), bytes("timeout"), bytes("{}"), bytes(payload)}, ", ")+million+" where i < 100000 order by i")
	// Only the event that the test looks up needs its real hash.
	hash := sha256.Sum256([]byte("ship\x00parked/99999"))
	s.Exec(t, fmt.Sprintf("update idempotency_parked set event_hash = '%x' where event_hash = '99999'", hash[:16]))
	for _, subscriberID := range []string{"bill", "count", "ship"} {
		s.Exec(t, "insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at) select '"+subscriberID+"', concat('placed/O-', i), 'orders', "+ago+million+" order by i desc")
	}
	s.Exec(t, "delete from idempotency_claim where subscriber_id = 'bill' and claimed_at > (select "+ago+" from (select 1800 as i) silence)")
	if messages != "" {
		require.NoError(t, outbox.Migrate(t.Context(), s.Pool))
		s.Exec(t, "insert into idempotency_outbox "+messages+million)
	}
}
