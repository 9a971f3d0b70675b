package operator_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/shards"
)

// stall gives the subscriber "label" an event in each interval of 2 hours, which ended 3 hours ago.
func (s *site) stall(t *testing.T, interval string) {
	t.Helper()
	s.Exec(t, `insert into idempotency_claim select 'label', at, at, 'orders' from generate_series(now() - interval '5 hours', now() - interval '3 hours', '`+interval+`') at`)
}

func TestShardsAreNamedAndCountedTogether(t *testing.T) {
	t.Parallel()
	eu, us := newQuietSite(t), newQuietSite(t)
	store, err := shards.New(map[string]shards.Shard{"eu": eu.Store, "us": us.Store}, func(string) string { return "eu" })
	require.NoError(t, err)
	look := func() string { return serve(t, operator.Handler(store, nil), http.MethodGet, "") }

	eu.stall(t, "50 seconds")
	require.Regexp(t, `<title>eu: \w+, schema \w+; us: \w+, schema \w+ ·`, look())
	require.NotContains(t, look(), "went quiet")

	us.stall(t, "50 seconds")
	require.Contains(t, look(), "1 handler went quiet")

	us.Exec(t, `insert into idempotency_claim values ('label', 'new', now(), 'orders')`)
	require.NotContains(t, look(), "went quiet")
}

func TestPageKeepsTheNameDuringAnOutage(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	page := operator.Handler(s.Store, nil)
	serve(t, page, http.MethodGet, "")

	s.Pool.Close()

	body := serve(t, page, http.MethodGet, "")
	require.Contains(t, body, ", schema "+s.Pool.Config().ConnConfig.RuntimeParams["search_path"])
	require.Contains(t, body, "Couldn&#39;t check whether events are being processed")
	require.NotRegexp(t, "No (processed |failed or parked )?event", body)
	require.Contains(t, serve(t, operator.Handler(s.Store, nil), http.MethodGet, ""), "<title>unknown database")
}

// slowStore cannot count the events of a subscriber that has been silent for an hour.
type slowStore struct{ *idempotencytest.MemStore }

func (slowStore) Stats(context.Context) ([]idempotency.SubscriberStats, error) {
	return []idempotency.SubscriberStats{{SubscriberID: "billing", Newest: time.Now().Add(-time.Hour)}}, nil
}

func (slowStore) Activity(ctx context.Context, _ string, _ time.Duration, _ int) ([]int64, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestUncheckedFlowDoesNotLookHealthy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store, page, out := slowStore{idempotencytest.NewMemStore()}, httptest.NewRecorder(), &strings.Builder{}

		operator.Handler(store, nil).ServeHTTP(page, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil))
		err := operator.Run(t.Context(), store, []string{"status"}, nil, out)

		require.Contains(t, page.Body.String(), "<h1>This page is incomplete</h1>")
		require.NoError(t, err)
		require.Regexp(t, "^This page is incomplete\nCouldn't check whether events are being processed: the database took longer", out.String())
	})
}

func TestStoreWithoutFailuresDoesNotDenyThem(t *testing.T) {
	t.Parallel()

	body := serve(t, operator.Handler(struct{ operator.Store }{idempotencytest.NewMemStore()}, nil), http.MethodGet, "")

	require.Contains(t, body, "<h1>No problems to show</h1>")
	require.Contains(t, body, "<title>Idempotency</title>")
}

func TestOnlyTheOverviewRefreshes(t *testing.T) {
	t.Parallel()
	s := newSite(t)

	for query, want := range map[string]bool{"": true, "?page=2": true, "?event=order/1": false, forget: false, "?done=discard-outbox": true, "?do=unknown": false} {
		_, body := request(t, http.MethodGet, s.URL+query, nil)
		require.Equal(t, want, strings.Contains(body, "data-refresh"), query)
	}
	_, body := request(t, http.MethodPost, s.URL, nil)
	require.NotContains(t, body, "data-refresh")
}
