package operator_test

import (
	"context"
	"encoding/base64"
	"html"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/operator/internal/change"
)

// typedText is what the user enters wherever an action takes text.
const typedText = `{"typed":1}`

// webAction is one use of an action on a site from [newBusySite].
type webAction struct {
	query string

	// page has the action's form, if that isn't on a confirmation page.
	page string

	// says is part of the notice after the change, and records is how many it adds to the audit log.
	says    string
	records int

	isTyped bool
}

// webActions needs at least one entry for each of [change.Actions].
var webActions = []webAction{
	{query: "?do=correct&id=1&of=billing", says: "A retry was requested", records: 1, isTyped: true},
	{query: "?do=correct-outbox&id=1&of=idempotency_outbox", says: "was corrected", records: 1, isTyped: true},
	{query: "?do=discard&id=order/1&of=shipping", says: "messages were deleted", records: 1},
	{query: "?do=discard-group&of=billing&id=" + parked.GroupOf("no card"), says: "Discarded 2 events", records: 2},
	{query: "?do=discard-key&id=1&of=billing", says: "Discarded 2 events", records: 2},
	{query: "?do=discard-outbox&id=1&of=idempotency_outbox", says: "message was discarded", records: 1},
	{query: "?do=discard-parked&id=1&of=billing", says: "event was discarded", records: 1},
	{query: "?do=dismiss&id=failed/1&of=shipping", says: "was dismissed", records: 1},
	{query: "?do=dismiss-group&of=shipping&id=" + parked.GroupOf("timeout"), says: "Dismissed 2 events", records: 2},
	{query: executed, says: "response was saved", records: 1, isTyped: true},
	{query: forget, says: "claim was deleted", records: 1},
	{query: "?do=forget&of=shipping&id=order/1+", says: "claim was deleted", records: 1},
	{query: notExecuted, says: "marked as not executed", records: 1},
	{query: "?do=pause&of=shipping", says: "pause is stored", records: 1},
	{query: "?do=resend&id=2&of=idempotency_outbox_aside", says: "back in the outbox", records: 1},
	{query: "?do=resend&id=2&of=idempotency_outbox_aside&edit=1", says: "back in the outbox", records: 1, isTyped: true},
	{query: "?do=resume&of=audit", says: "was resumed", records: 1},
	{query: "?do=retry&of=billing&id=1", page: "?parked=1", says: "A retry was requested", records: 1},
	{query: "?do=retry-all&of=billing", page: "?", says: "The retry of 3 events", records: 3},
	{query: "?do=retry-group&of=billing&id=" + parked.GroupOf("no card"), page: "?", says: "The retry of 2 events", records: 2},
	{query: "?do=run-first&id=2&of=billing", says: "A retry was requested", records: 1},
	{query: "?do=set-aside&id=1&of=idempotency_outbox", says: "was set aside", records: 1},
	{query: "?do=skip&id=new/1&of=shipping", says: "event is skipped", records: 1},
}

// newBusySite has a target for every action, and next to each one an item whose ID starts the same.
func newBusySite(t *testing.T) *site {
	t.Helper()
	s := newSite(t)
	require.NoError(t, s.table().Maintain(t.Context(), "billing"))

	s.parkInLine(t, "placed/1", "no rate")
	s.parkInLine(t, "paid/1", "")
	s.stick(t, "placed/10", "no card", "")
	s.stick(t, "paid/10", "no card", "")
	for _, id := range []string{"failed/1", "failed/10"} {
		require.NoError(t, s.Store.SaveFailure(t.Context(), idempotency.FailedEvent{SubscriberID: "shipping", EventID: id, Error: "timeout"}))
	}

	s.BlockOutbox(t, "labels")
	s.Exec(t, `insert into idempotency_outbox_aside (id, created_at, envelope, summary)
		select 2, now(), payload, '{}' from idempotency_outbox;
		select setval(pg_get_serial_sequence('idempotency_outbox', 'offset'), 2);
		insert into idempotency_claim values ('(paused) audit', 'pause@0', now(), ''), ('shipping', 'order/1 ', now(), 'orders');
		insert into idempotency_call (name, key, request, begun_at, holder, held_until)
		select 'payment.capture', key, '{}', now() - interval '1 hour', '', now()
		from unnest(array['O-10', 'order/1', 'placed/1', 'paid/1', 'failed/1', 'new/1']) key`)
	return s
}

// parkInLine parks an event for order O-1. It waits behind the others if it has no error.
func (s *site) parkInLine(t *testing.T, id, errorText string) {
	t.Helper()
	event := parked.Event{Name: "billing", SubscriberID: "billing.capture", EventID: id, Key: "O-1", Message: message.NewMessage(id, []byte("{}"))}
	failure := parked.Failure{State: parked.Behind}
	if errorText != "" {
		failure = parked.Failure{State: parked.Stuck, Error: errorText, Attempts: 1}
	}
	require.NoError(t, s.table().Park(t.Context(), event, failure, parked.Limits{}))
}

// instance is one of the service's instances behind a load balancer.
type instance struct{ http.Handler }

func (s *site) newInstance() instance {
	return instance{operator.WithCorrections(operator.Handler(s.Store, anybody))}
}

// tap submits a form and follows the redirection. The status code is that of the submission.
func (i instance) tap(ctx context.Context, query string, form url.Values) (code int, page string) {
	r := httptest.NewRequestWithContext(await.Unhurried(ctx), http.MethodPost, "/"+query, strings.NewReader(form.Encode()))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	w := httptest.NewRecorder()
	i.ServeHTTP(w, r)

	code = w.Code
	if location := w.Header().Get("Location"); location != "" {
		w = httptest.NewRecorder()
		i.ServeHTTP(w, httptest.NewRequestWithContext(await.Unhurried(context.WithoutCancel(ctx)), http.MethodGet, "/"+location, nil))
	}
	_, page, _ = strings.Cut(w.Body.String(), "<main")
	page, _, _ = strings.Cut(page, "</main>")
	return code, html.UnescapeString(page)
}

// fillIn returns the form that a browser sends when the user presses the action's last button.
func (a webAction) fillIn(t *testing.T, s *site) url.Values {
	t.Helper()
	if a.page != "" {
		_, markup, found := strings.Cut(s.get(t, a.page), `action="`+html.EscapeString(a.query)+`"`)
		require.True(t, found)
		markup, _, _ = strings.Cut(markup, "</form>")
		return hiddenFields(markup)
	}

	form := s.look(t, a.query)
	if !a.isTyped {
		return form
	}
	form.Set("answer", typedText)
	if a.query == executed {
		return form
	}

	form.Set("topic", "labels")
	_, preview := s.post(t, a.query, form)
	maps.Copy(form, hiddenFields(preview))
	form.Set("preview", regexp.MustCompile(`name="preview" value="(\w+)"`).FindStringSubmatch(preview)[1])
	return form
}

func (s *site) countRecords(t *testing.T) (count int) {
	t.Helper()
	require.NoError(t, s.Pool.QueryRow(t.Context(), "select count(*) from idempotency_change where changed_by = 'ann'").Scan(&count))
	return count
}

func TestEveryActionIsCovered(t *testing.T) {
	t.Parallel()
	for name := range change.Actions {
		isCovered := slices.ContainsFunc(webActions, func(a webAction) bool { return strings.HasPrefix(a.query, "?do="+name+"&") })
		require.True(t, isCovered, "add %s to webActions", name)
	}
}

func TestEveryActionTellsTheTruth(t *testing.T) {
	t.Parallel()
	for _, a := range webActions {
		t.Run(a.query, func(t *testing.T) {
			t.Parallel()
			s := newBusySite(t)
			form, page := a.fillIn(t, s), s.newInstance()

			a.requireVisibleFailure(t, s, page, form)
			result := a.requireOneChangeFromManyTaps(t, s, page, form)
			a.requireOnlyOwnButtons(t, result)
		})
	}
}

func (a webAction) requireVisibleFailure(t *testing.T, s *site, page instance, form url.Values) {
	t.Helper()
	s.RefuseWrites(t)

	code, text := page.tap(t.Context(), a.query, form)

	require.Equal(t, http.StatusInternalServerError, code)
	require.Regexp(t, `(?s)^[^>]*>\s*<(h1|p [^>]*role="alert"[^>]*)>The database didn't confirm the change.*disk is full`, text)
	require.Equal(t, strings.Count(text, `role="alert"`), strings.Count(text, "autofocus"), "the focus would scroll away")
	require.Equal(t, a.isTyped, strings.Contains(text, typedText+"</textarea>"))
	s.Exec(t, "drop function refuse cascade")
}

// requireOneChangeFromManyTaps returns the page that follows the change.
func (a webAction) requireOneChangeFromManyTaps(t *testing.T, s *site, page instance, form url.Values) string {
	t.Helper()

	// The browser aborts one of the two overlapping requests.
	aborted, cancel := context.WithCancel(t.Context())
	cancel()
	var wg sync.WaitGroup
	wg.Go(func() { page.tap(aborted, a.query, form) })
	_, overlapping := page.tap(t.Context(), a.query, form)
	wg.Wait()
	_, later := page.tap(t.Context(), a.query, form)
	_, elsewhere := s.newInstance().tap(t.Context(), a.query, form)

	require.Contains(t, overlapping, a.says)
	require.Regexp(t, a.says+"[^<]*arrived twice, and was carried out once", later)
	require.Regexp(t, "you've already made such a change since you opened the page: ann .* If you tapped twice", elsewhere)
	require.Equal(t, a.records, s.countRecords(t))
	return overlapping
}

func (a webAction) requireOnlyOwnButtons(t *testing.T, page string) {
	t.Helper()
	if isOverview := strings.Contains(page, "Updated at"); isOverview {
		return
	}

	own, err := url.ParseQuery(a.query[1:])
	require.NoError(t, err)
	eventIDs := map[string]string{"1": "placed/1", "2": "paid/1"} // by the parked event's number

	for _, button := range regexp.MustCompile(`(?:href|action)="\?(do=[^"]*)"`).FindAllStringSubmatch(page, -1) {
		target, err := url.ParseQuery(button[1])
		require.NoError(t, err)
		require.Contains(t, []string{own.Get("id"), eventIDs[own.Get("id")]}, target.Get("id"), button[1])
	}
}

func TestChangeCanBeRepeatedFromANewPage(t *testing.T) {
	t.Parallel()
	s := newBusySite(t)
	retry := webAction{query: "?do=retry&of=billing&id=1", page: "?parked=1"}
	otherTab := webAction{query: "?do=retry&of=billing&id=3", page: "?parked=3"}
	otherForm, page := otherTab.fillIn(t, s), s.newInstance()

	for range 2 {
		page.tap(t.Context(), retry.query, retry.fillIn(t, s))
	}
	page.tap(t.Context(), otherTab.query, otherForm)

	require.Equal(t, 3, s.countRecords(t))
}

func TestGroupsCanBeRetriedFromOnePage(t *testing.T) {
	t.Parallel()
	s := newBusySite(t)
	s.stick(t, "placed/11", "no stock", "")
	s.stick(t, "paid/11", "no stock", "")

	forms := make(map[string]url.Values)
	for _, errorText := range []string{"no card", "no stock"} {
		retry := webAction{query: "?do=retry-group&of=billing&id=" + parked.GroupOf(errorText), page: "?"}
		forms[retry.query] = retry.fillIn(t, s)
	}

	for query, form := range forms {
		_, text := s.newInstance().tap(t.Context(), query, form)
		require.Contains(t, text, "The retry of 2 events")
	}
}

func TestOutdatedFormKeepsTheTextButCannotSaveIt(t *testing.T) {
	t.Parallel()
	const theirs = `{"theirs":1}`
	envelope := `{"destination_topic":"labels","uuid":"labels","payload":"` + base64.StdEncoding.EncodeToString([]byte(theirs)) + `"}`

	for _, a := range webActions {
		if !a.isTyped {
			continue
		}
		t.Run(a.query, func(t *testing.T) {
			t.Parallel()
			s := newBusySite(t)
			form, page := a.fillIn(t, s), s.newInstance()
			keptText := `(?s)readonly>\n` + regexp.QuoteMeta(typedText) + "</textarea>"
			require.NoError(t, s.table().Correct(t.Context(), parked.Correction{Name: "billing", ID: 1, Payload: []byte(theirs), Replaces: []byte("{}")}))
			s.Exec(t, `update idempotency_outbox set payload = '`+envelope+`'; update idempotency_outbox_aside set envelope = '`+envelope+`';
				update idempotency_call set answer = '`+theirs+`'`)

			code, text := page.tap(t.Context(), a.query, form)

			require.Equal(t, http.StatusConflict, code)
			require.Regexp(t, `(?s)^[^>]*>\s*<p [^>]*role="alert"[^>]*>[^<]*has been updated.*"theirs"`, text)
			require.Regexp(t, keptText, text)
			newForm, _, _ := strings.Cut(text, "</form>")
			require.NotContains(t, newForm, `"typed"`, "a second click would undo the other change")

			s.Exec(t, "delete from idempotency_parked; delete from idempotency_outbox; delete from idempotency_outbox_aside; delete from idempotency_call")
			_, text = page.tap(t.Context(), a.query, form)
			require.Contains(t, text, "nothing left to change")
			require.Regexp(t, keptText, text)
		})
	}
}

func TestSettledCallDoesNotShowALongerOne(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	capture := idempotency.Call[int, int]{Name: "pay", Do: func(context.Context, string, int) (int, error) { return 0, context.DeadlineExceeded }}
	for event, key := range map[string]string{"own-event": "Q-1", "other-event": "Q-10"} {
		require.Error(t, s.deliver(t, event, "", func(ctx context.Context) error {
			_, err := capture.Once(ctx, key, 1)
			return err
		}))
	}
	s.Exec(t, `update idempotency_call set begun_at = begun_at - interval '1 hour', held_until = now()`)
	const query = "?do=not-executed&of=pay&id=Q-1"

	_, page := s.post(t, query, s.look(t, query))

	for _, text := range []string{page, s.get(t, "?event=pay/Q-1"), s.run(t, "event", "pay/Q-1")} {
		require.Contains(t, text, "own-event")
		require.NotContains(t, text, "other-event")
		require.NotContains(t, text, "?do=")
		require.NotContains(t, text, "Skip")
	}
}
