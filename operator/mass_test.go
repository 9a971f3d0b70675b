package operator_test

import (
	"fmt"
	"html"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
)

const reload = `http-equiv="refresh"`

// stick parks an event for a person. Its name is billing, and its subscriber ID is another one.
func (s *site) stick(t *testing.T, id, text, payload string) {
	t.Helper()
	e := parked.Event{Name: "billing", SubscriberID: "billing.capture", EventID: id, Message: message.NewMessage(id, []byte(payload))}
	require.NoError(t, s.table().Park(t.Context(), e, parked.Failure{State: parked.Stuck, Error: text, Attempts: 1}, parked.Limits{}))
}

// take leases the events that are due, as a running instance would.
func (s *site) take(t *testing.T) map[string]parked.Leased {
	t.Helper()
	events, err := s.table().Lease(t.Context(), "billing", 100, parked.HeartbeatTimeout)
	require.NoError(t, err)
	byID := make(map[string]parked.Leased)
	for _, e := range events {
		byID[e.EventID] = e
	}
	return byID
}

func (s *site) refuses(t *testing.T, want string, args ...string) {
	t.Helper()
	err := operator.Run(await.Unhurried(t.Context()), s.Store, append(args, "--yes"), nil, new(strings.Builder))
	require.ErrorContains(t, err, want, args)
	require.NotContains(t, err.Error(), "already dealt with")
}

// submit presses the button whose form has that address, and returns the query of the next page.
func (s *site) submit(t *testing.T, query, seen string) string {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, s.URL+query, strings.NewReader("seen="+seen))
	require.NoError(t, err)
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	response, err := http.DefaultTransport.RoundTrip(r)
	require.NoError(t, err)
	require.NoError(t, response.Body.Close())
	require.Equal(t, http.StatusSeeOther, response.StatusCode)
	return response.Header.Get("Location")
}

func TestRetryAll(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.Send(t, "placed/1", "Norway", "")
	s.Send(t, "paid/1", "Norway", "")
	require.NotContains(t, s.get(t, ""), "Retry all", "one group has its own button")
	s.Send(t, "placed/2", "Sweden", "")
	s.stick(t, "other", "no card", "")
	_, body := request(t, http.MethodGet, s.URL, http.Header{"X-Guest": {"1"}})
	require.NotContains(t, body, "Retry all")
	require.Contains(t, s.run(t, "status"), "run: idempotency retry-all ship\n")
	s.IsFixed.Store(true)

	result := s.submit(t, link(t, s.get(t, ""), "?do=retry-all"), "")

	s.AwaitParked(t, "other")
	require.Contains(t, s.get(t, result), "The retry of 2 events has finished with no failures.")
	s.refuses(t, "takes the subscriber ID of a handler with parked events", "retry-all", "ship")
	s.refuses(t, "takes the subscriber ID of a handler with parked events", "retry-all", "")
	s.refuses(t, "wrong number of arguments", "retry-all", "billing", "other")
}

func TestRetryAllLeavesOutHalfCommittedEvents(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	require.NoError(t, s.park(t.Context(), "half", parked.Failure{State: parked.Stuck, Error: fault.HalfDoneText, DespiteClaim: true}))

	s.refuses(t, "committed part of its work for every remaining event", "retry-all", "billing")
}

func TestCommandsTakePrintedIDs(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.stick(t, "paid\n1", "no card", "Bergen")
	s.stick(t, "", "no ID", "")
	const id = `paid\u000a1`
	group := parked.GroupOf("no card")
	require.Regexp(t, `paid\\u000a1 +billing +`+group, s.run(t, "status"))

	for _, subscriber := range []string{"billing", "billing.capture"} {
		for _, args := range [][]string{{"retry", "1"}, {"retry", id}, {"retry", "paid\n1"}, {"retry-group", group}} {
			s.Exec(t, `update idempotency_parked set state = 'stuck', held_until = 0`)
			s.run(t, args[0], subscriber, args[1])
			taken := s.take(t)
			require.Len(t, taken, 1, args)
			require.Contains(t, taken, "paid\n1", args)
		}
		require.Contains(t, s.run(t, "group", subscriber, group), id)
		require.Contains(t, s.run(t, "retry-all", subscriber), "requested for 2 events")
	}
	for _, args := range [][]string{{"parked", "1"}, {"parked", id}, {"event", id}} {
		require.Contains(t, s.run(t, args...), "Bergen")
	}
	require.Contains(t, s.run(t, "event", group), id)

	s.refuses(t, "use discard-parked", "discard", "billing", id)
	s.refuses(t, "when its retry succeeds", "dismiss", "billing", id)
	s.refuses(t, "a group of parked events", "discard-group", "billing", id)
	s.refuses(t, "a parked event's ID or number", "discard-parked", "shipping", id)
	s.refuses(t, "a parked event's ID or number", "discard-parked", "billing", "")
	require.Contains(t, s.run(t, "discard-parked", "billing.capture", id), "The event was discarded.")
	s.refuses(t, "for a group, use retry-group", "retry", "billing", parked.GroupOf("no ID"))
	s.refuses(t, "for a group, use discard-group", "discard-parked", "billing", parked.GroupOf("no ID"))
	require.Contains(t, s.run(t, "discard-group", "billing", parked.GroupOf("no ID")), "Discarded 1 event.")

	s.fail(t, "failed", "timeout")
	require.Contains(t, s.run(t, "event", parked.GroupOf("timeout")), "timeout")
	s.refuses(t, "for a group, use dismiss-group", "dismiss", "billing", parked.GroupOf("timeout"))
	require.Contains(t, s.run(t, "dismiss-group", "billing", parked.GroupOf("timeout")), "Dismissed 1 event.")
}

func TestAmbiguousIDChangesNothing(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.stick(t, "2", "no card", "")
	s.stick(t, "twice", "no card", "first")
	s.stick(t, "twice", "no card", "second")

	s.refuses(t, "+2  twice, needs attention: no card\n  +1  2, ", "discard-parked", "billing", "2")
	s.refuses(t, "2 parked events have this ID", "discard-parked", "billing", "twice")
	require.Contains(t, s.run(t, "retry", "billing", "2", "--yes"), "A retry was requested", "a script's number keeps its meaning")
	require.Contains(t, s.run(t, "discard-parked", "billing", "+2"), "twice")

	code, _ := s.post(t, "?do=discard-parked&of=billing&id=2", nil)
	require.Equal(t, http.StatusConflict, code, "an old link leads to no other event")
}

func TestQuestionListsErrors(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	// Each error names its order. The rare status codes come last, and 21 pairs of code and shard are one too many for the list.
	var texts []string
	for i := range 30 {
		texts = append(texts, fmt.Sprintf("order O-%d: shard 0: status 401", i))
	}
	texts = append(texts, "order O-30: shard 0: status 404", "order O-31: shard 0: status 404")
	for i := range 19 {
		texts = append(texts, fmt.Sprintf("order O-%d: shard %d: status %d", 32+i, 1+i%2, 500+i/2))
	}
	for i, text := range texts {
		s.stick(t, fmt.Sprint("parked/", i), text, "")
		s.fail(t, fmt.Sprint("failed/", i), text)
	}
	group := parked.GroupOf(texts[0])

	for _, action := range []string{"discard-group", "dismiss-group"} {
		body, out := s.get(t, "?of=billing&id="+group+"&do="+action), s.run(t, action, "billing", group)
		require.Contains(t, body, "<dt>30 events</dt><dd>order …: shard 0: status 401</dd><dt>2 events</dt><dd>order …: shard 0: status 404</dd>")
		require.Regexp(t, `30 events: order …: shard 0: status 401\n +error +2 events: order …: shard 0: status 404`, out)
		for _, text := range []string{body, out} {
			require.Equal(t, 20, strings.Count(text, "status "))
			require.Contains(t, text, "Not shown: 1 other error affecting 1 event.")
		}
	}
}

func TestOnlyDiscardsLookDangerous(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.stick(t, "paid/1", "no card", "")

	for query, class := range map[string]string{
		"?do=discard&of=shipping&id=order/1":                           "danger",
		"?do=discard-parked&of=billing&id=1":                           "danger",
		"?do=discard-group&of=billing&id=" + parked.GroupOf("no card"): "danger",
		"?do=retry-all&of=billing":                                     "primary",
	} {
		require.Contains(t, s.get(t, query), `<button class="`+class, query)
	}
}

func TestPageShowsAFinalFailure(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.Send(t, "placed/1", "<O-1>", "")
	s.Send(t, "placed/2", "O-2", "")
	s.GivesUp.Store(true)
	awaitText := func(query, text string) {
		await.True(t, func() bool { return strings.Contains(s.get(t, query), text) }, text)
	}

	awaitText(s.submit(t, "?do=retry&of=ship&id=1", ""), "The retry failed permanently")
	awaitText(s.submit(t, "?do=retry-all&of=ship", ""), "1 event failed permanently")

	page := s.get(t, "?event=placed/1")
	require.Regexp(t, `(?s)its OnFinalFailure callback ran.*<dt>Error</dt>.*no rate for &lt;O-1&gt;.*Audit log`, page)
	require.NotContains(t, page, "processed the event")
	require.Regexp(t, `The event failed permanently in ship at .*: no rate for O-2`, s.get(t, "?changes=ship"))

	require.Contains(t, s.get(t, "?do=forget&of=ship&id=placed/1"), "For ship, failed ")
	err := operator.Run(t.Context(), s.Store, []string{"skip", "--yes", "ship", "placed/1"}, nil, io.Discard)
	require.ErrorContains(t, err, "the event has failed permanently")

	for _, query := range []string{"", "?event=laced/2", "?event=rate+for+O-2"} {
		page := s.get(t, query)
		require.Regexp(t, `(?s)Latest final failures.*placed/2.*no rate for O-2`, page, query)
		require.NotRegexp(t, `No matches were found|<small>processed`, page, query)
	}

	s.Exec(t, "delete from idempotency_call; delete from idempotency_produced_message")
	require.Contains(t, s.get(t, ""), "<h1>No problems to show")
	s.Exec(t, "update idempotency_change set changed_at = changed_at - interval '25 hours'")
	require.NotContains(t, s.get(t, ""), "final failures")
}

func TestPageShowsHowARetryEnded(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.Send(t, "placed/1", "O-1", "")
	const retry = "?do=retry&of=ship&id=1"
	ended := func(query string) (body string) {
		await.True(t, func() bool { body = s.get(t, query); return !strings.Contains(body, reload) })
		return body
	}

	failed := s.submit(t, retry, "")
	require.Contains(t, ended(failed), "The retry failed: no rate for O-1")

	s.IsFixed.Store(true)
	require.Contains(t, ended(s.submit(t, retry, "")), "The retry succeeded, and the event has been processed.")

	s.stick(t, "paid/1", "no card", "")
	unserved := s.submit(t, "?do=retry&of=billing&id=2", "")
	require.Contains(t, ended(unserved), "hasn&#39;t finished yet")
	s.run(t, "discard-parked", "billing", "paid/1")
	require.Contains(t, s.get(t, unserved), "The event is no longer parked.")
}

func TestPageFollowsTheRetryOfAGroup(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.Exec(t, `update idempotency_parked_name set served_at = served_at * 2`)
	table := s.table()
	s.stick(t, "a", "no card", "")
	s.stick(t, "b", "no card", "")
	retry := link(t, s.get(t, ""), "?do=retry-group")

	result := s.submit(t, retry, s.look(t, retry).Get("seen"))
	taken := s.take(t)
	require.NoError(t, table.Reschedule(t.Context(), taken["a"], parked.Failure{State: parked.Stuck, Error: "another error"}))
	body := s.get(t, result)
	require.Contains(t, body, "1 to go, 1 failed")
	require.Contains(t, body, reload)

	_, err := table.Finish(t.Context(), taken["b"], 0)
	require.NoError(t, err)
	body = s.get(t, result)
	require.Contains(t, body, "The retry of 2 events has finished. Since it started, 1 parked event failed in this handler.")
	require.NotContains(t, body, reload)
}

func TestJSONIsIndented(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	deep := strings.Repeat("[", 8000) + strings.Repeat("]", 8000)
	for id, test := range map[string]struct{ payload, want string }{
		"exact": {
			` {"z":12345678901234567890,"a":[1.10,1e2,{}],"a":"}\u00e9[` + "\u202e\"}\n",
			"{\n  \"z\": 12345678901234567890,\n  \"a\": [\n    1.10,\n    1e2,\n    {}\n  ],\n  \"a\": \"}\\u00e9[\\u202e\"\n}",
		},
		"invalid": {`{"a":1,}`, `{"a":1,}`},
		"fits":    {"[" + strings.Repeat("1,", 8000) + "2]", "  1,\n  2\n]"},
		"cut":     {"[" + strings.Repeat("1,", 9000) + "2]", "This message is truncated"},
		"deep":    {deep, "[\n  [\n"},
	} {
		s.stick(t, id, "no card", test.payload)

		body := s.get(t, "?event="+id)
		require.Contains(t, html.UnescapeString(body), test.want, id)
		require.Less(t, len(body), 400<<10, id)
		require.Contains(t, strings.ReplaceAll(s.run(t, "event", id), "\n               ", "\n"), test.want, id)
	}
}

func TestParkedConflictOffersWhatHelps(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.IsFixed.Store(true)
	check := func(queries ...string) {
		for _, query := range queries {
			body := s.get(t, query)
			require.NotContains(t, body, "?do=retry", query)
			require.Contains(t, body, "republish this one with a new event ID", query)
			require.Contains(t, body, "?do=discard-", query)
		}
	}
	s.Send(t, "placed/1", "O-1", "12 EUR")

	s.Send(t, "placed/1", "O-1", "13 EUR")
	check("", "?event=placed/1")
	s.Send(t, "placed/1", "O-1", "14 EUR")
	check("", link(t, s.get(t, ""), "?group="))

	require.Regexp(t, "retrying this one won't help.*If this one corrects the first.*discard the parked event afterward", s.run(t, "retry", "ship", "1"))
}

func TestSearchDoesNotDenyAProcessedEvent(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.Exec(t, `insert into idempotency_claim values ('billing', '/shop E-7', now(), 'orders')`)

	for _, out := range []string{s.get(t, "?event=E-7"), s.run(t, "event", "E-7")} {
		require.Contains(t, out, "/shop E-7")
	}
	for _, out := range []string{s.get(t, "?event=E-8"), s.run(t, "event", "E-8")} {
		require.Contains(t, out, "the event may still have been processed")
		require.Contains(t, out, "the source and id separated by a space")
	}
	require.Contains(t, s.run(t, "event", "/shop E-7"), "billing will skip redeliveries")
}
