package operator_test

import (
	"html"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/operator"
)

const (
	forget      = "?do=forget&of=shipping&id=order/1"
	executed    = "?do=executed&of=payment.capture&id=O-1"
	notExecuted = "?do=not-executed&of=payment.capture&id=O-1"
)

var (
	seen        = regexp.MustCompile(`name="seen" value="([^"]+)"`)
	hiddenField = regexp.MustCompile(`<input type="hidden" name="(\w+)" value="([^"]*)">`)
)

// look returns the form that a person gets, to be sent later.
func (s *site) look(t *testing.T, query string) url.Values {
	t.Helper()
	code, body := request(t, http.MethodGet, s.URL+query, nil)
	require.Equal(t, http.StatusOK, code, body)
	return hiddenFields(body)
}

func hiddenFields(markup string) url.Values {
	form := url.Values{}
	for _, field := range hiddenField.FindAllStringSubmatch(markup, -1) {
		form.Set(field[1], html.UnescapeString(field[2]))
	}
	return form
}

// post sends a form and follows the redirection, as a browser does.
func (s *site) post(t *testing.T, query string, form url.Values) (code int, body string) {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, s.URL+query, strings.NewReader(form.Encode()))
	require.NoError(t, err)
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	return do(t, r)
}

func TestChangesAreNotRepeated(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	first, second := s.look(t, forget), s.look(t, forget)
	code, body := s.post(t, forget, first)
	require.Equal(t, http.StatusOK, code, body)
	require.Contains(t, body, "The claim was deleted")
	s.Exec(t, `insert into idempotency_claim values ('shipping', 'order/1', now(), 'orders');
		update idempotency_change set changed_by = 'a colleague'`)

	code, body = s.post(t, forget, second)

	require.Equal(t, http.StatusConflict, code)
	require.Contains(t, body, "this item has been updated since you opened the page")
	require.Contains(t, body, "processed just now")
	record, err := s.Store.Lookup(t.Context(), operatortest.Order)
	require.NoError(t, err)
	require.NotNil(t, record)
}

func TestAnswersAreNotOverwrittenUnseen(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	yes, no := s.look(t, executed), s.look(t, notExecuted)
	s.Exec(t, `update idempotency_call set answer = '{"charge":"ch_1"}'`)
	yes.Set("answer", `{"charge":"ch_2"}`)

	code, body := s.post(t, executed, yes)
	require.Equal(t, http.StatusConflict, code)
	require.Contains(t, body, "&#34;charge&#34;: &#34;ch_1&#34;")
	code, _ = s.post(t, executed, url.Values{"answer": {`{"charge":"ch_2"}`}})
	require.Equal(t, http.StatusConflict, code)
	code, body = s.post(t, notExecuted, no)
	require.Equal(t, http.StatusConflict, code)
	require.Contains(t, body, "so it was executed")

	yes.Set("seen", s.look(t, executed).Get("seen"))
	code, _ = s.post(t, executed, yes)
	require.Equal(t, http.StatusOK, code)
	call, err := s.Store.LookupCall(t.Context(), operatortest.Payment)
	require.NoError(t, err)
	require.JSONEq(t, `{"charge":"ch_2"}`, string(call.Answer))
}

// A field with a wrong name would stay empty in the handler.
func TestAnswersHaveTheFieldsOfOthers(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.Exec(t, `insert into idempotency_call (name, key, request, answer, begun_at, holder, held_until) values
		('payment.capture', 'O-0', '{}', '{"charge":{"id":"ch_0"},"fee":1}', now() - interval '2 hours', '', now()),
		('payment.capture', 'O-2', '{}', '{"id":"old"}', now() - interval '1 year', '', now()),
		('payment.refund', 'O-1', '{}', '{"id":"other"}', now(), '', now())`)
	_, body := request(t, http.MethodGet, s.URL+executed, nil)
	require.Contains(t, body, "&#34;id&#34;: &#34;ch_0&#34;\n  },\n  &#34;fee&#34;: 1\n}</pre>")
	form := s.look(t, executed)

	form.Set("answer", `{"charge":{"ID":"ch_1"},"fee":2}`)
	code, body := s.post(t, executed, form)
	require.Equal(t, http.StatusUnprocessableEntity, code)
	require.Contains(t, body, `the response is missing &#34;charge.id&#34; and has &#34;charge.ID&#34;, unlike the responses to other calls with this name.`)
	require.Contains(t, body, `{&#34;charge&#34;:{&#34;ID&#34;:&#34;ch_1&#34;},&#34;fee&#34;:2}</textarea>`, "nobody has to enter it again")
	require.Contains(t, body, "Save anyway")
	err := operator.Run(await.Unhurried(t.Context()), s.Store, []string{"executed", "--yes", operatortest.Payment.Name, operatortest.Payment.Key, `"ch_1"`}, nil, io.Discard)
	require.ErrorContains(t, err, `the response is missing "charge", "charge.id", "fee", unlike the responses to other calls with this name; fix it, or confirm the change when prompted`)
	form.Set("answer", "ch_1")
	form.Set("anyway", "yes")
	code, body = s.post(t, executed, form)
	require.Equal(t, http.StatusUnprocessableEntity, code)
	require.Contains(t, body, "the response isn&#39;t valid JSON")
	require.NotContains(t, body, "Save anyway")
	call, err := s.Store.LookupCall(t.Context(), operatortest.Payment)
	require.NoError(t, err)
	require.Nil(t, call.Answer)

	form.Set("answer", `{"refusal":"stolen card"}`)
	code, _ = s.post(t, executed, form)
	require.Equal(t, http.StatusOK, code)
	out := s.run(t, "executed", operatortest.Payment.Name, operatortest.Payment.Key, `{"charge":{"id":"ch_1"}}`)
	require.Contains(t, out, `example  {"charge":{"id":"ch_0"},"fee":1}`)
	require.Contains(t, out, `Caution: your response is missing "fee", unlike the responses to other calls with this name.`)
	call, err = s.Store.LookupCall(t.Context(), operatortest.Payment)
	require.NoError(t, err)
	require.JSONEq(t, `{"charge":{"id":"ch_1"}}`, string(call.Answer))
}

func TestCallsUnderWayAreNotSettled(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	form := s.look(t, notExecuted)
	s.Exec(t, `update idempotency_call set held_until = now() + interval '1 hour'`)

	for _, query := range []string{executed, notExecuted} {
		form.Set("answer", "{}")
		code, body := s.post(t, query, form)
		require.Equal(t, http.StatusConflict, code)
		require.Contains(t, body, "this call may still be in progress")
	}
}

// Over plain HTTP, browsers send no Sec-Fetch-Site.
func TestChangesThroughProxy(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	target, err := url.Parse(s.URL)
	require.NoError(t, err)
	target.Path = ""
	for name, test := range map[string]struct {
		rewrite func(r *httputil.ProxyRequest)
		origin  string // or that of the proxy
		want    int
	}{
		"host kept":            {func(r *httputil.ProxyRequest) { r.Out.Host = r.In.Host }, "", http.StatusOK},
		"host forwarded":       {func(r *httputil.ProxyRequest) { r.SetXForwarded() }, "", http.StatusOK},
		"host lost":            {func(*httputil.ProxyRequest) {}, "", http.StatusForbidden},
		"other site":           {func(r *httputil.ProxyRequest) { r.SetXForwarded() }, "http://evil.example", http.StatusForbidden},
		"other site, lost":     {func(*httputil.ProxyRequest) {}, "http://evil.example", http.StatusForbidden},
		"hidden site":          {func(r *httputil.ProxyRequest) { r.SetXForwarded() }, "null", http.StatusForbidden},
		"hidden site and lost": {func(*httputil.ProxyRequest) {}, "null", http.StatusForbidden},
	} {
		proxy := httptest.NewServer(&httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(target)
			test.rewrite(r)
		}})
		t.Cleanup(proxy.Close)
		if test.origin == "" {
			test.origin = proxy.URL
		}
		s.Exec(t, `insert into idempotency_claim values ('shipping', 'order/1', now(), 'orders') on conflict do nothing`)

		code, body := request(t, http.MethodPost, proxy.URL+"/internal/idempotency"+forget, http.Header{"Origin": {test.origin}})

		require.Equal(t, test.want, code, name)
		if test.want == http.StatusForbidden {
			require.Contains(t, body, "proxy_set_header Host $http_host;", name)
		}
	}
}
