package operator_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/operator"
)

const bodyLimit = 10 << 20

// filler is an endless text that counts how much of it has been read.
type filler struct{ read int }

func (f *filler) Read(to []byte) (int, error) {
	for i := range to {
		to[i] = 'a'
	}
	f.read += len(to)
	return len(to), nil
}

func newStoreWithAFailure(t *testing.T) *idempotencytest.MemStore {
	t.Helper()
	store := idempotencytest.NewMemStore()
	failed := idempotency.FailedEvent{SubscriberID: "ship", EventID: "1", Outcome: idempotency.Failed}
	require.NoError(t, store.SaveFailure(t.Context(), failed))
	return store
}

func TestBodyIsLimited(t *testing.T) {
	t.Parallel()
	const (
		form      = "application/x-www-form-urlencoded"
		multipart = "multipart/form-data; boundary=b"
		filePart  = "--b\r\nContent-Disposition: form-data; name=f; filename=f\r\n\r\n"
		lastPart  = "\r\n--b--\r\n"
		huge      = 20 * bodyLimit
	)

	for name, test := range map[string]struct {
		contentType, start, end string
		size                    int
		isSizeKnown             bool
		isParsedByAuthorise     bool
		want                    int
	}{
		"form at the limit":      {contentType: form, start: "a=", size: bodyLimit, isSizeKnown: true, want: http.StatusSeeOther},
		"multipart at the limit": {contentType: multipart, start: filePart, end: lastPart, size: bodyLimit, want: http.StatusSeeOther},
		"form over the limit":    {contentType: form, start: "a=", size: bodyLimit + 1, want: http.StatusRequestEntityTooLarge},
		"huge multipart":         {contentType: multipart, start: filePart, end: lastPart, size: huge, want: http.StatusRequestEntityTooLarge},
		"huge and announced":     {contentType: multipart, start: filePart, size: huge, isSizeKnown: true, want: http.StatusRequestEntityTooLarge},
		"huge and parsed early":  {contentType: form, start: "a=", size: huge, isParsedByAuthorise: true, want: http.StatusRequestEntityTooLarge},
		"malformed form":         {contentType: form, start: "seen=%zz", size: 100, want: http.StatusBadRequest},
		"incomplete multipart":   {contentType: multipart, start: filePart, size: 100, want: http.StatusBadRequest},
	} {
		store, text := newStoreWithAFailure(t), &filler{}
		page := operator.Handler(store, func(r *http.Request) (string, bool) {
			return "ann", !test.isParsedByAuthorise || r.FormValue("user") == ""
		})
		middle := io.LimitReader(text, int64(test.size-len(test.start)-len(test.end)))
		body := io.MultiReader(strings.NewReader(test.start), middle, strings.NewReader(test.end))
		r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/?do=dismiss&of=ship&id=1", body)
		r.Header.Set("Content-Type", test.contentType)
		if test.isSizeKnown {
			r.ContentLength = int64(test.size)
		}
		w := httptest.NewRecorder()

		page.ServeHTTP(w, r)

		require.Equal(t, test.want, w.Code, name)
		require.LessOrEqual(t, text.read, bodyLimit, name)
		if test.want == http.StatusRequestEntityTooLarge {
			require.Contains(t, w.Body.String(), "larger than the limit of 10 MiB", name)
			require.Equal(t, test.isSizeKnown, text.read == 0, name)
		}
		failed, err := store.Failed(t.Context(), "", 1)
		require.NoError(t, err)
		require.Equal(t, test.want == http.StatusSeeOther, len(failed) == 0, name)
	}
}

func TestFormIsAcceptedBehindOtherMiddleware(t *testing.T) {
	t.Parallel()
	for query, before := range map[string]func(*http.Request){
		"&from=a;b&note=100%": func(*http.Request) {},
		"&closed": func(r *http.Request) {
			_ = r.ParseForm()
			_ = r.Body.Close()
		},
	} {
		store := newStoreWithAFailure(t)
		page := operator.Handler(store, anybody)
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			before(r)
			page.ServeHTTP(w, r)
		}))
		t.Cleanup(server.Close)

		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, server.URL+"/?do=dismiss&of=ship&id=1"+query, strings.NewReader("a=1"))
		require.NoError(t, err)
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		response, err := server.Client().Transport.RoundTrip(r)
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())

		require.Equal(t, http.StatusSeeOther, response.StatusCode, query)
	}
}

func TestQueryStringIsLimited(t *testing.T) {
	t.Parallel()
	page := operator.Handler(newStoreWithAFailure(t), anybody)
	search := func(size int) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		target := "/?event=" + strings.Repeat("a", size-len("event="))
		page.ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, target, nil))
		return w
	}

	require.Equal(t, http.StatusOK, search(64<<10).Code)
	for _, size := range []int{64<<10 + 1, 10 << 20} {
		w := search(size)
		require.Equal(t, http.StatusRequestURITooLong, w.Code)
		require.Contains(t, w.Body.String(), "limit of 64 KiB")
	}
}

func TestPromptStopsReadingALongLine(t *testing.T) {
	t.Parallel()
	text := &filler{}

	err := operator.Run(t.Context(), newStoreWithAFailure(t), []string{"dismiss", "ship", "1"}, io.LimitReader(text, 1<<20), io.Discard)

	require.ErrorContains(t, err, "you didn't type yes")
	require.LessOrEqual(t, text.read, 4<<10)
}
