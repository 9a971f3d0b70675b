package operator_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"html"
	"net/http"
	"net/http/httptest"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
)

func (s *site) get(t *testing.T, query string) string {
	t.Helper()
	code, body := request(t, http.MethodGet, s.URL+query, nil)
	require.Equal(t, http.StatusOK, code, body)
	return body
}

func (s *site) fail(t *testing.T, id, text string) {
	t.Helper()
	require.Error(t, s.deliver(t, id, "", func(context.Context) error { return errors.New(text) }))
}

func serve(t *testing.T, page http.Handler, method, query string) string {
	t.Helper()
	w := httptest.NewRecorder()
	page.ServeHTTP(w, httptest.NewRequestWithContext(await.Unhurried(t.Context()), method, "/"+query, nil))
	return w.Body.String()
}

func anybody(*http.Request) (string, bool) { return "ann", true }

// link returns the first address on a page that has the prefix.
func link(t *testing.T, body, prefix string) string {
	t.Helper()
	match := regexp.MustCompile(`"(` + regexp.QuoteMeta(prefix) + `[^"]*)"`).FindStringSubmatch(body)
	require.NotNil(t, match, body)
	return html.UnescapeString(match[1])
}

func TestGroupOfFailures(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.fail(t, "other", "no such card")
	for i := range 3 {
		s.fail(t, fmt.Sprint("paid/", i), fmt.Sprintf("book O-%d: timeout", i))
	}

	overview := s.get(t, "")
	require.Contains(t, overview, ">2 more</a>")
	require.NotContains(t, overview, "paid/2")
	for _, text := range []string{"timeout", "billing", "paid/"} {
		body := s.get(t, "?event="+text)
		require.Contains(t, body, "paid/2")
		require.NotContains(t, body, "No matches were found")
	}

	dismiss := link(t, s.get(t, link(t, overview, "?group=")), "?do=dismiss-group")
	form := s.look(t, dismiss)
	s.fail(t, "paid/9", "book O-9: timeout")
	_, body := s.post(t, dismiss, form)
	require.Contains(t, body, "Dismissed 3 events.")
	require.Contains(t, body, "paid/9")
	require.Contains(t, body, "no such card")
}

func TestFailureIsDescribed(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	const controls = "a\u009b\u202e\x7f\U000e0001"
	s.fail(t, "panics", "panic: no address\ngoroutine 7\n\tmain.go:12")
	s.fail(t, "calls", `ship: call "carrier/book": timeout`)
	s.fail(t, "controls", controls)

	require.NotContains(t, s.get(t, "")+s.run(t, "status"), "goroutine")
	require.Contains(t, s.get(t, "?event=panics"), "goroutine 7\n  main.go:12")
	require.Regexp(t, `goroutine 7\n +main.go:12`, s.run(t, "event", "panics"))
	require.NotContains(t, s.run(t, "event", "calls"), settleAdvice)

	out := s.run(t, "event", "--json", "controls")
	require.Regexp(t, `^[ -~\n]+$`, out+s.run(t, "status", "--json"))
	var events []struct{ Failed struct{ Error string } }
	require.NoError(t, json.Unmarshal([]byte(out), &events))
	require.Equal(t, controls, events[0].Failed.Error)
	require.Contains(t, out, `"Kind": "failed"`)

	require.Contains(t, s.get(t, "?event=calls"), "hasn&#39;t failed since")
	s.Exec(t, `update idempotency_failure set times = 9, failed_at = now()`)
	require.Contains(t, s.get(t, "?event=calls"), "may be blocking its partition")
}

func TestDroppedFailuresAreReported(t *testing.T) {
	t.Parallel()
	store := idempotencytest.NewMemStore()
	page := operator.Handler(store, anybody)
	key := func(i int) idempotency.Key { return idempotency.Key{SubscriberID: "ship", EventID: fmt.Sprint(i)} }
	for i := range 1010 {
		require.NoError(t, store.SaveFailure(t.Context(), idempotency.FailedEvent{Key: key(i), Outcome: idempotency.Failed}))
	}
	for i := range 1010 {
		_, err := store.ForgetFailure(t.Context(), key(i))
		require.NoError(t, err)
	}

	body := serve(t, page, http.MethodGet, "")
	require.Contains(t, body, "At least 1 problem needs attention")
	require.Contains(t, body, "no longer shows 11 older events")
	require.Contains(t, serve(t, page, http.MethodGet, "?event=3"), "may also have failed")

	serve(t, page, http.MethodPost, link(t, body, "?do=dismiss"))
	require.Contains(t, serve(t, page, http.MethodGet, ""), "No failed or parked events")
}

func TestPageIsBounded(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.Exec(t, `insert into idempotency_produced_message select 'billing', 'order/1', i, '', '{}', repeat('<', 9000)::bytea from generate_series(1, 200) i`)
	s.Exec(t, `update idempotency_call set request = ('"' || repeat('x', 500000) || '"')::bytea`)

	for query, note := range map[string]string{"?event=order/1": "190 more not shown", "?event=payment.capture/O-1": "more bytes left out"} {
		body := s.get(t, query)
		require.Less(t, len(body), 200<<10)
		require.Contains(t, body, note)
	}
}
