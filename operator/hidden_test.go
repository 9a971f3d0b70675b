package operator_test

import (
	"context"
	"fmt"
	"html"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/operator"
)

// newQuotingSite stores an error that quotes "Kari" in each place that keeps errors.
func newQuotingSite(t *testing.T) (s *site, errorText string) {
	t.Helper()
	s = newQuietSite(t)
	insert := func(ctx context.Context) error {
		_, err := s.Store.DB().Exec(ctx, "select $1::text::bigint", "Kari")
		return err
	}

	errorText = s.deliver(t, "failed/1", "", insert).Error()
	require.Contains(t, errorText, "Kari")
	s.fail(t, "failed/2", errorText)
	s.stick(t, "parked/1", errorText, "")
	keyed := parked.Event{Name: "billing", SubscriberID: "billing", EventID: "parked/2", Key: "Kari", Message: message.NewMessage("", nil)}
	require.NoError(t, s.table().Park(t.Context(), keyed, parked.Failure{State: parked.Stuck, Error: errorText, Attempts: 1}, parked.Limits{}))

	// Six final failures make a flood.
	s.Exec(t, `insert into idempotency_claim select 'billing', 'final/' || n, now(), 'orders', 'Kari' from generate_series(1, 6) n`)
	for i := range 6 {
		key := idempotency.Key{SubscriberID: "billing", EventID: fmt.Sprint("final/", i+1)}
		require.NoError(t, s.Store.SaveFailure(t.Context(), idempotency.FailedEvent{Key: key, Outcome: idempotency.Processed, Error: errorText}))
	}

	s.BlockOutbox(t, "labels")
	s.Exec(t, `update idempotency_change set position = 'Kari is too long, Kari', changed_by = changed_by::jsonb || '{"earlier_bytes": 4}'
		where action = 'outbox-failure'`)
	return s, errorText
}

var links = regexp.MustCompile(`(?:href|action)="(\?[^"]*)"`)

// crawl returns all the pages that the queries lead to.
func crawl(t *testing.T, page http.Handler, queries ...string) string {
	t.Helper()
	var all strings.Builder
	isSeen := make(map[string]bool)
	for i := 0; i < len(queries); i++ {
		if isSeen[queries[i]] {
			continue
		}
		isSeen[queries[i]] = true

		body := serve(t, page, http.MethodGet, queries[i])
		all.WriteString(body)
		for _, match := range links.FindAllStringSubmatch(body, -1) {
			queries = append(queries, html.UnescapeString(match[1]))
		}
	}
	return all.String()
}

func TestErrorsDoNotRevealPayloads(t *testing.T) {
	t.Parallel()
	s, errorText := newQuotingSite(t)
	group := parked.GroupOf(errorText)
	revealing := fmt.Sprintf("Kari|%x|%s", "Kari", group)
	starts := []string{
		"?", "?event=final/", "?event=billing", "?event=labels", "?parked=1&attempts=0", "?parked=9&attempts=0&subscriber=billing&event=final/1",
	}
	nobody := func(*http.Request) (string, bool) { return "bob", false }

	for _, page := range []http.Handler{operator.Handler(s.Store, nobody), operator.WithoutPayloads(operator.Handler(s.Store, anybody))} {
		all := crawl(t, page, starts...)

		require.Empty(t, regexp.MustCompile(".{0,80}("+revealing+")").FindAllString(all, -1))
		for _, want := range []string{"failed/2", "parked/2", "Many events failed", "The retry failed", "SQLSTATE 22P02", "publisher error"} {
			require.Contains(t, all, want)
		}
		for _, guess := range []string{"?event=Kar", "?event=" + group, "?of=billing&group=" + group} {
			require.Regexp(t, "failed/1|parked/1", s.get(t, guess), guess)
			require.NotRegexp(t, "(failed|parked|final)/\\d", serve(t, page, http.MethodGet, guess), guess)
		}
		require.Contains(t, serve(t, page, http.MethodGet, "?event=arked/"), "parked/2")
	}

	for _, line := range []string{
		"status", "event final/", "event failed/1", "event final/1", "parked 2", "group billing " + group, "export billing",
		"changes billing", "changes billing --final-failures", "discard-parked billing 1",
	} {
		for _, format := range []string{"--json=false", "--json"} {
			if format == "--json" && strings.HasPrefix(line, "discard") {
				continue
			}

			out, err := s.answer(t, "no\n", strings.Fields(line+" --no-payloads "+format)...)
			require.NotRegexp(t, "Kari|S2FyaQ", fmt.Sprint(out, err), line)
			require.True(t, format == "--json" || strings.Contains(out, "22P02"), out)
		}
	}
}

func TestHiddenErrorsKeepTheirKind(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	number := 0

	for text, want := range map[string]string{
		`ERROR: duplicate key "Kari" (SQLSTATE 23505)`:         "unique constraint violation, SQLSTATE 23505",
		`ERROR: no customer Kari (SQLSTATE=23503)`:             "foreign key violation, SQLSTATE 23503",
		`pq: invalid input syntax: "Kari" (22P02)`:             "invalid value, SQLSTATE 22P02",
		`Error 1062 (23000): Duplicate entry 'Kari'`:           "unique constraint violation, MySQL error 1062",
		`Kari: UNIQUE constraint failed: customer.name`:        "unique constraint violation",
		`unknown customer "Kari (SQLSTATE 90210)"`:             "database error",
		"panic: Kari\ngoroutine 1 [running]:":                  "panic",
		`Get "http://crm/Kari": context deadline exceeded`:     "timeout",
		`invalid character 'K' looking for beginning`:          "invalid JSON",
		idempotency.ErrConflict.Error() + ": Kari":             idempotency.ErrConflict.Error(),
		"Kari: " + idempotency.ErrConflict.Error():             "handler error",
		`call "pay/Kari": ` + idempotency.ErrTooOld.Error():    idempotency.ErrTooOld.Error(),
		idempotency.ErrRolledBack.Error() + ": Kari timed out": idempotency.ErrRolledBack.Error() + ": timeout",
		"no rate for Kari":                                     "handler error",
	} {
		number++
		s.stick(t, strconv.Itoa(number), text, "")

		body := serve(t, operator.Handler(s.Store, nil), http.MethodGet, fmt.Sprint("?parked=", number))

		require.Contains(t, body, "<dd>"+want+" (details hidden)</dd>", text)
		require.NotContains(t, body, "Kari")
	}
}

func TestGroupWithAHiddenIDIsChangedAsSeen(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	page := operator.WithoutPayloads(operator.Handler(s.Store, anybody))
	confirm := func(query string) (submit func() int) {
		form := url.Values{"seen": {seen.FindStringSubmatch(serve(t, page, http.MethodGet, query))[1]}}
		return func() int {
			r := httptest.NewRequestWithContext(await.Unhurried(t.Context()), http.MethodPost, "/"+query, strings.NewReader(form.Encode()))
			r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
			w := httptest.NewRecorder()
			page.ServeHTTP(w, r)
			return w.Code
		}
	}
	for i, text := range []string{"no rate", "no card", "no card", "no rate"} {
		s.stick(t, fmt.Sprint("order-", i+1), text, "")
	}

	// The event that names the group joins another one, so its name leads to events that weren't seen.
	discard := confirm(link(t, serve(t, page, http.MethodGet, ""), "?do=discard-group"))
	s.Exec(t, "update idempotency_parked set error_group = '"+parked.GroupOf("no card")+"', joined = joined + 100 where id = 1")
	require.Equal(t, http.StatusConflict, discard())
	require.Equal(t, []string{"order-1", "order-2", "order-3", "order-4"}, s.parkedIDs(t))

	s.Exec(t, "update idempotency_parked set joined = 1 where id = 1")
	discard = confirm(link(t, serve(t, page, http.MethodGet, ""), "?do=discard-group"))
	s.stick(t, "late", "no card", "")
	require.Equal(t, http.StatusSeeOther, discard())
	require.Equal(t, []string{"order-4", "late"}, s.parkedIDs(t))
}

func (s *site) parkedIDs(t *testing.T) []string {
	t.Helper()
	var ids []string
	require.NoError(t, s.Pool.QueryRow(t.Context(), "select array_agg(event_id order by id) from idempotency_parked").Scan(&ids))
	return ids
}

func TestResponsesStayOutOfTheLog(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.Exec(t, `insert into idempotency_call values ('payment.capture', 'O-2', '1', '{"Kari": "Bergen"}', now(), 1, '', now())`)
	var log logtest.Log
	store := operator.WithLogger(s.Store, log.Logger())

	for _, query := range []string{executed, "?do=executed&of=payment.capture&id=O-2"} {
		r := httptest.NewRequestWithContext(await.Unhurried(t.Context()), http.MethodPost, "/"+query, strings.NewReader(`answer={"Ola":"Oslo"}`))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		operator.Handler(store, anybody).ServeHTTP(httptest.NewRecorder(), r)
	}
	args := []string{"executed", "payment.capture", "O-2", `{"Ola": "Oslo"}`}
	require.NoError(t, operator.Run(await.Unhurried(t.Context()), store, args, strings.NewReader("yes\n"), new(strings.Builder)))

	require.Len(t, log.With("operator made a change"), 3)
	require.NotRegexp(t, "Kari|Bergen|Ola|Oslo", fmt.Sprint(log.With()))
}
