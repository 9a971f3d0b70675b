package operator_test

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
)

type site struct{ *operatortest.Site }

func newSite(t *testing.T) *site {
	t.Helper()
	return &site{operatortest.NewSite(t)}
}

func (s *site) table() parked.Table { return parked.Store(s.Store).ParkingTable() }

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
		require.Contains(t, w.Body.String(), "No failed or parked events")
		require.Equal(t, 1, strings.Count(w.Body.String(), "<svg"))
		require.Equal(t, 1, strings.Count(w.Body.String(), "Timed out; reload to retry"))
	})
}

func TestPageRefusesChanges(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	readOnly := strings.Replace(s.URL, "/internal/idempotency", "/look/", 1)
	for name, test := range map[string]struct {
		url    string
		header http.Header
	}{
		"read-only":               {readOnly + forget, http.Header{}},
		"guest":                   {s.URL + forget, http.Header{"X-Guest": {"1"}}},
		"cross-site":              {s.URL + forget, http.Header{"Sec-Fetch-Site": {"cross-site"}}},
		"old browser, cross-site": {s.URL + forget, http.Header{"Origin": {"https://evil.example"}}},
	} {
		code, _ := request(t, http.MethodPost, test.url, test.header)
		require.Equal(t, http.StatusForbidden, code, name)
	}
	code, _ := request(t, http.MethodGet, s.URL+forget, http.Header{})
	require.Equal(t, http.StatusOK, code, "the question")
	code, _ = request(t, http.MethodGet, s.URL+"?do=drop", http.Header{})
	require.Equal(t, http.StatusNotFound, code)

	record, err := s.Store.Lookup(t.Context(), operatortest.Order)
	require.NoError(t, err)
	require.NotNil(t, record)
	for _, path := range []string{"", "?event=order/1"} {
		_, body := request(t, http.MethodGet, readOnly+path, http.Header{})
		require.NotContains(t, body, "?do=")
	}
}

func TestPageLogsChanges(t *testing.T) { //nolint:paralleltest // Parallel tests log the same line.
	log, s := logtest.Default(), newSite(t)
	before := len(log.All())

	code, _ := request(t, http.MethodPost, s.URL+forget, http.Header{})
	require.Equal(t, http.StatusOK, code)
	code, body := request(t, http.MethodPost, s.URL+forget, http.Header{})
	require.Equal(t, http.StatusConflict, code)
	require.Contains(t, body, "that item wasn&#39;t found")

	require.Contains(t, strings.Join(log.All()[before:], ""), "user=ann action=forget of=shipping id=order/1 subscriber=shipping")
}

func TestWithLogger(t *testing.T) {
	t.Parallel()
	log := &logtest.Log{}
	store := operator.WithLogger(newSite(t).Store, log.Logger())
	page := operator.Handler(store, func(*http.Request) (string, bool) { return "ann", true })

	for range 2 {
		page.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/"+forget, nil))
	}
	require.NoError(t, operator.Run(t.Context(), store, []string{"forget", "--yes", "billing", "order/1"}, nil, io.Discard))

	require.Len(t, log.With("level=INFO", "user=ann", "of=shipping", "subscriber=shipping"), 1)
	require.Len(t, log.With("level=ERROR", "that item wasn't found"), 1)
	require.Len(t, log.With("level=INFO", "subscriber=billing"), 1)

	require.NoError(t, operator.Run(t.Context(), store, []string{"not-executed", "--yes", "payment.capture", "O-1"}, nil, io.Discard))

	require.Len(t, log.With("of=payment.capture"), 1)
	require.Empty(t, log.With("of=payment.capture", "subscriber="), "the name of a call is not a subscriber ID")
	_, err := parking.TableOf(store)
	require.NoError(t, err)
}
