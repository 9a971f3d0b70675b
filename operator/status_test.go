package operator_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestStatusHasAllPages(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.Exec(t, `update idempotency_call set held_until = now() + interval '1 hour'`)
	s.Exec(t, `insert into idempotency_call (name, key, request, begun_at, holder, held_until)
		select 'refund', i, '{}', now() - i * interval '1 minute', '', case when i > 480 then now() + interval '1 hour' else now() end from generate_series(6, 505) i`)
	s.Exec(t, `insert into idempotency_claim select 'billing', 'paid/' || i, now() - i * interval '1 minute', 'orders' from generate_series(21, 520) i`)
	s.Exec(t, `delete from idempotency_produced_message`)
	s.Exec(t, `insert into idempotency_produced_message select 'billing', 'paid/' || i, 1, '', '{}', '' from generate_series(21, 520) i`)

	item := regexp.MustCompile(`href="\?event=((?:refund|paid)[^"]*)"`)
	items := make(map[string]bool)
	for _, page := range []struct{ query, next string }{{"", "?page=2"}, {"?page=2", "?page=3"}, {"?page=24", "?page=25"}, {"?page=25", ""}} {
		code, body := request(t, http.MethodGet, s.URL+page.query, nil)
		require.Equal(t, http.StatusOK, code)
		require.Contains(t, body, "975 problems need attention")
		for _, match := range item.FindAllStringSubmatch(body, -1) {
			items[match[1]] = true
		}
		require.Equal(t, page.next != "", strings.Contains(body, `">Next</a>`))
		require.Contains(t, body, page.next)
	}
	require.Len(t, items, 20+20+15+4*20)
}

func TestEstimatedNumberOfClaimsIsMarked(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.Exec(t, `insert into idempotency_claim select 'many', i, now() - i * interval '1 second', 'orders' from generate_series(1, 2000) i`)
	s.Exec(t, `insert into idempotency_claim select 'few', i, now() - i * interval '1 second', 'orders' from generate_series(1, 999) i`)

	_, body := request(t, http.MethodGet, s.URL, nil)

	require.Regexp(t, `<td>~\d,\d{3}</td>`, body)
	require.Contains(t, body, "<td>999</td>")
}

func TestCommandSeparatesItsTables(t *testing.T) {
	t.Parallel()

	out := newSite(t).run(t, "status")

	for _, heading := range []string{"UNCERTAIN CALL", "UNPUBLISHED EVENT", "SUBSCRIBER"} {
		require.Regexp(t, `.\n\n`+heading, out)
	}
}

func TestRecentCallIsFoundBeforeItIsListed(t *testing.T) {
	t.Parallel()
	s := newSite(t)

	s.Exec(t, `update idempotency_call set begun_at = now()`)

	require.NotContains(t, s.get(t, ""), "payment.capture")
	require.Contains(t, s.get(t, "?event=payment.capture/O-1"), "?do=not-executed")
}

// lockedStore returns a store whose statements on the claims wait for a lock until their context ends.
func lockedStore(t *testing.T, table string) *postgres.Store {
	t.Helper()
	s := operatortest.NewStore(t)
	config := s.Pool.Config()
	config.ConnConfig.RuntimeParams["lock_timeout"] = "10ms"
	config.ConnConfig.Tracer = pgtest.OnLockTimeout(func(ctx context.Context) { <-ctx.Done() })
	store, err := postgres.New(t.Context(), pgtest.Open(t, config))
	require.NoError(t, err)
	tx, err := s.Pool.Begin(t.Context())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, tx.Rollback(context.WithoutCancel(t.Context()))) })
	_, err = tx.Exec(t.Context(), "lock table "+table)
	require.NoError(t, err)
	return store
}

func TestStatusWithLockedTable(t *testing.T) {
	t.Parallel()
	const missing = "locked table or heavy load (also missing: unpublished messages, subscribers)"

	t.Run("page", func(t *testing.T) {
		t.Parallel()
		pgtest.Simulate(t, func(t *testing.T) {
			w := httptest.NewRecorder()
			operator.Handler(lockedStore(t, "idempotency_claim"), anybody).ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil))
			require.Equal(t, http.StatusOK, w.Code)
			for _, part := range []string{"At least 1 problem needs attention", "payment.capture/O-1", missing} {
				require.Contains(t, w.Body.String(), part)
			}
		})
	})
	t.Run("command", func(t *testing.T) {
		t.Parallel()
		pgtest.Simulate(t, func(t *testing.T) {
			var out strings.Builder
			err := operator.Run(t.Context(), lockedStore(t, "idempotency_claim"), []string{"status"}, nil, &out)
			require.ErrorContains(t, err, missing)
			require.Contains(t, out.String(), "payment.capture")
		})
	})
}

func TestSearch(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	for text, want := range map[string][]string{
		"order/1":               {"shipping", "billing"},
		"+order/1%0d%0a":        {"shipping", "billing"},
		"payment.capture/O-1":   {"may or may not have been executed", "amount"},
		"O-1":                   {"payment.capture/O-1"},
		"order/%00":             {"No matches were found"},
		"payment.capture/%ff":   {"No matches were found"},
		"payment.capture/O-104": {"No matches were found"},
	} {
		code, body := request(t, http.MethodGet, s.URL+"?event="+text, nil)
		require.Equal(t, http.StatusOK, code)
		for _, part := range want {
			require.Contains(t, body, part, "%q", text)
		}
	}
	for _, query := range []string{"?do=executed&of=%00&id=1", "?do=forget&of=1&id=%ff", "?do=discard&of=%ff&id=%00"} {
		code, body := request(t, http.MethodGet, s.URL+query, nil)
		require.Equal(t, http.StatusConflict, code)
		require.Contains(t, body, "that item wasn&#39;t found")
	}
}
