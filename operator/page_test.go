package operator_test

import (
	"bytes"
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/postgres"
)

var (
	order   = idempotency.Key{SubscriberID: "shipping", EventID: "order/1"}
	payment = idempotency.CallID{Name: "payment.capture", Key: "O-1"}
)

// hostile are event IDs that producers may choose.
var hostile = []string{
	`<script>window.isHacked = 1</script>`,
	`"><img src=x onerror="window.isHacked = 1">`,
	`{{.}}&lt;&amp;%00%2e?event=x#y+z`,
	"\u202etxt.exe",
	"  line\r\nbreak\t ",
	strings.Repeat("é🙂", 170) + "1024", // bytes
}

type site struct {
	url   string // of a page that may change things
	pool  *pgxpool.Pool
	store *postgres.Store
}

func newSite(t *testing.T) *site {
	t.Helper()
	config := pgtest.Config(t, 2)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	s := &site{pool: pgtest.Open(t, config)}
	require.NoError(t, postgres.Migrate(t.Context(), s.pool))
	var err error
	s.store, err = postgres.New(t.Context(), s.pool)
	require.NoError(t, err)
	s.exec(t, `insert into idempotency_claim values ('shipping', 'order/1', now() - interval '1 hour', 'orders', 'abc'), ('billing', 'order/1', now(), 'orders', null)`)
	s.exec(t, `insert into idempotency_produced_message values ('shipping', 'order/1', 1, 'label 1', '{}', E'<b>label</b>\n\tA4')`)
	s.exec(t, `insert into idempotency_call (name, key, request, begun_at, holder, held_until) values ('payment.capture', 'O-1', '{"amount":12}', now() - interval '1 hour', '', now())`)
	for _, id := range hostile {
		_, err := s.pool.Exec(t.Context(), `insert into idempotency_claim values ('hostile', $1, now(), 'orders')`, id)
		require.NoError(t, err)
	}

	mux := http.NewServeMux()
	mux.Handle("/internal/idempotency", operator.Handler(s.store, func(r *http.Request) (string, bool) { return "ann", r.Header.Get("X-Guest") == "" }))
	mux.Handle("/look/", operator.Handler(s.store, nil))
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	s.url = server.URL + "/internal/idempotency"
	return s
}

func (s *site) exec(t *testing.T, statement string) {
	t.Helper()
	_, err := s.pool.Exec(t.Context(), statement)
	require.NoError(t, err)
}

// lock keeps all others from the table until the test ends.
func (s *site) lock(t *testing.T, table string) {
	t.Helper()
	pool := pgtest.Open(t, s.pool.Config())
	tx, err := pool.Begin(t.Context())
	require.NoError(t, err)
	_, err = tx.Exec(t.Context(), "lock table "+table)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, tx.Rollback(context.WithoutCancel(t.Context()))) })
}

func TestPageInBrowser(t *testing.T) {
	t.Parallel()
	s, b := newSite(t), startBrowser(t)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true})

	// With the keyboard: past the title to the search.
	b.open(s.url)
	require.Contains(t, b.text(), "2 things need you")
	b.press("Tab", "")
	b.press("Tab", "")
	b.call("Input.insertText", object{"text": "order/1"})
	b.follow(func() { b.press("Enter", "\r") })
	require.Contains(t, b.text(), "Redeliveries are skipped, because this subscriber processed the event 1 hour ago.")
	b.eval("document.querySelector('summary').click()")
	require.Contains(t, b.text(), "<b>label</b>\n  A4")

	b.click("Discard the messages")
	require.Contains(t, b.text(), "never published")
	b.click("Discard the messages")
	require.Contains(t, b.text(), "The messages were deleted.")
	record, err := s.store.Lookup(t.Context(), order)
	require.NoError(t, err)
	require.Empty(t, record.Produced)

	b.open(s.url + "?event=order/1")
	b.eval("document.querySelectorAll('section')[1].scrollIntoView()")
	b.follow(func() { b.eval("void document.querySelectorAll('section')[1].querySelector('nav a').click()") })
	require.Contains(t, b.text(), "For shipping")
	b.click("Process it again")
	record, err = s.store.Lookup(t.Context(), order)
	require.NoError(t, err)
	require.Nil(t, record)

	b.open(s.url)
	b.click("Executed")
	require.Contains(t, b.text(), `{"amount":12}`)
	b.eval(`void (document.querySelector('textarea').value = '{"charge":"ch_1"}')`)
	b.click("It was executed")
	require.Contains(t, b.text(), "The answer was saved.")
	b.click("Replace the answer")
	require.Contains(t, b.text(), `{"charge":"ch_1"}`)
	b.eval(`void (document.querySelector('textarea').value = '{"id":"ch_1"}')`)
	b.click("Replace the answer")
	call, err := s.store.LookupCall(t.Context(), payment)
	require.NoError(t, err)
	require.JSONEq(t, `{"id":"ch_1"}`, string(call.Answer))
	b.open(s.url)
	require.Contains(t, b.text(), "Nothing here needs you")

	s.exec(t, `update idempotency_call set answer = null`)
	b.open(s.url)
	b.click("Not executed")
	b.click("It was not executed")
	call, err = s.store.LookupCall(t.Context(), payment)
	require.NoError(t, err)
	require.Nil(t, call)

	long := strings.Repeat("create-label", 20)
	s.exec(t, `insert into idempotency_claim values ('`+long+`', 'order/2', now(), 'orders')`)
	b.open(s.url + "?do=forget&id=order/2&of=" + long) // which checks the width
	require.Contains(t, b.text(), long)

	for _, id := range hostile {
		b.open(s.url + "?event=" + url.QueryEscape(id))
		require.Contains(t, b.text(), "hostile", "%q", id)
		b.click("Process again")
		b.click("Process it again")
		require.Nil(t, b.eval("window.isHacked"))
		record, err := s.store.Lookup(t.Context(), idempotency.Key{SubscriberID: "hostile", EventID: id})
		require.NoError(t, err)
		require.Nil(t, record, "%q", id)
	}
	b.open(s.url + "?event=%00%ff%E2%80%AE")
	require.Contains(t, b.text(), `\u0000\xff\u202e`)
	require.Contains(t, b.text(), "No subscriber has processed this event")
}

// request returns the code and the body.
func request(t *testing.T, method, url string, header http.Header) (int, string) {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, url, nil)
	require.NoError(t, err)
	if header != nil {
		r.Header = header
	}
	return do(t, r)
}

func do(t *testing.T, r *http.Request) (int, string) {
	t.Helper()
	response, err := http.DefaultClient.Do(r)
	require.NoError(t, err)
	defer func() { _ = response.Body.Close() }()
	var body bytes.Buffer
	_, err = body.ReadFrom(response.Body)
	require.NoError(t, err)
	return response.StatusCode, body.String()
}

// coldStore has not yet read the claims of its last subscriber from the disk.
type coldStore struct{ *idempotencytest.MemStore }

func (coldStore) Stats(context.Context) ([]idempotency.SubscriberStats, error) {
	return []idempotency.SubscriberStats{{SubscriberID: "billing"}, {SubscriberID: "shipping"}}, nil
}

func (coldStore) Activity(ctx context.Context, subscriberID string, _ time.Duration, _ int) ([]int64, error) {
	if subscriberID == "shipping" {
		<-ctx.Done()
		return []int64{1}, ctx.Err()
	}
	return []int64{1, 2}, nil
}

func TestPageDoesNotWaitForCharts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		page := operator.Handler(coldStore{idempotencytest.NewMemStore()}, nil)
		w := httptest.NewRecorder()

		page.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil))

		require.Equal(t, http.StatusOK, w.Code)
		require.Contains(t, w.Body.String(), "Nothing here needs you")
		require.Equal(t, 1, strings.Count(w.Body.String(), "<svg"))
		require.Equal(t, 1, strings.Count(w.Body.String(), "Took too long; reload"))
	})
}

func TestPageRefusesChanges(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	readOnly := strings.Replace(s.url, "/internal/idempotency", "/look/", 1)
	for name, test := range map[string]struct {
		url    string
		header http.Header
	}{
		"read-only":               {readOnly + forget, http.Header{}},
		"guest":                   {s.url + forget, http.Header{"X-Guest": {"1"}}},
		"cross-site":              {s.url + forget, http.Header{"Sec-Fetch-Site": {"cross-site"}}},
		"old browser, cross-site": {s.url + forget, http.Header{"Origin": {"https://evil.example"}}},
	} {
		code, _ := request(t, http.MethodPost, test.url, test.header)
		require.Equal(t, http.StatusForbidden, code, name)
	}
	code, _ := request(t, http.MethodGet, s.url+forget, http.Header{})
	require.Equal(t, http.StatusOK, code, "the question")
	code, _ = request(t, http.MethodGet, s.url+"?do=drop", http.Header{})
	require.Equal(t, http.StatusNotFound, code)

	record, err := s.store.Lookup(t.Context(), order)
	require.NoError(t, err)
	require.NotNil(t, record)
	for _, path := range []string{"", "?event=order/1"} {
		_, body := request(t, http.MethodGet, readOnly+path, http.Header{})
		require.NotContains(t, body, "?do=")
	}
}

// buffer is safe for concurrent use.
type buffer struct {
	mu sync.Mutex
	bytes.Buffer
}

func (b *buffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.Buffer.Write(p)
}

func TestPageLogsChanges(t *testing.T) { //nolint:paralleltest // it replaces the default logger
	var logs buffer
	previous := slog.Default()
	slog.SetDefault(slog.New(slog.NewTextHandler(&logs, nil)))
	defer slog.SetDefault(previous)
	s := newSite(t)

	code, _ := request(t, http.MethodPost, s.url+forget, http.Header{})
	require.Equal(t, http.StatusOK, code)
	code, body := request(t, http.MethodPost, s.url+forget, http.Header{})
	require.Equal(t, http.StatusConflict, code)
	require.Contains(t, body, "there is nothing to change")

	require.Contains(t, logs.String(), "user=ann action=forget of=shipping id=order/1 error=<nil>")
}
