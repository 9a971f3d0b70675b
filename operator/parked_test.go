package operator_test

import (
	"encoding/json"
	"fmt"
	"html"
	"net/http"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
)

// shop is a site with a consumer.
type shop struct {
	*site
	*operatortest.Shop
}

func newShop(t *testing.T) shop {
	t.Helper()
	s := newSite(t)
	require.NotContains(t, html.UnescapeString(s.get(t, "")), "couldn't be read", "the page works before the table exists")
	return shop{s, operatortest.NewShop(t, s.Site)}
}

func TestParkedGroupIsChangedAsSeen(t *testing.T) { //nolint:paralleltest // Parallel tests could log the same lines.
	log, s := logtest.Default(), newShop(t)
	before := len(log.All())
	s.Send(t, "placed/1", "O-1", "")
	s.Send(t, "placed/2", "O-2", "")
	discard := link(t, s.get(t, ""), "?do=discard-group")
	form := s.look(t, discard)
	s.Send(t, "placed/3", "O-3", "")
	s.Send(t, "placed/4", "O-4", "")

	code, _ := s.post(t, discard, nil)
	require.Equal(t, http.StatusConflict, code, "nobody has looked")
	s.Send(t, "other", "Norway", "")
	code, _ = s.post(t, "?do=discard-group&of=ship&id="+parked.GroupOf("no rate for Norway"), form)
	require.Equal(t, http.StatusConflict, code, "the form is from another group")
	_, body := s.post(t, discard, form)
	require.Contains(t, body, "Discarded 2 events.")
	require.Contains(t, s.get(t, "?event=placed/1"), "someone discarded the event")

	var status struct{ ParkedGroups []parking.Group }
	require.NoError(t, json.Unmarshal([]byte(s.run(t, "status", "--json")), &status))
	group := status.ParkedGroups[0]
	s.Send(t, "placed/5", "O-5", "")
	require.Contains(t, s.run(t, "group", "ship", group.ID), "placed/5")
	s.IsFixed.Store(true)
	require.Contains(t, s.run(t, "retry-group", "--yes", "--token", group.Token, "ship", group.ID), "for 2 events")
	s.AwaitParked(t, "other", "placed/5")

	lines := strings.Join(log.All()[before:], "")
	require.Regexp(t, `user=ann action=discard-group of=ship .* events=2`, lines)
	require.Regexp(t, `action=retry-group of=ship .* events=2`, lines)
}

func TestParkedEventInCommand(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.Send(t, "placed/1", "O-1", "Bergen\x1b")
	s.Send(t, "paid/1", "O-1", "")
	s.IsFixed.Store(true)
	var events []struct {
		Parked struct {
			ID    json.Number
			Ahead struct{ ID json.Number }
		}
	}
	require.NoError(t, json.Unmarshal([]byte(s.run(t, "event", "--json", "paid/1")), &events))
	first, second := events[0].Parked.Ahead.ID.String(), events[0].Parked.ID.String()

	require.Regexp(t, `placed/1 +ship .* needs attention +no rate for O-1`, s.run(t, "status"))
	require.Contains(t, s.run(t, "event", "no rate"), "placed/1")
	require.Contains(t, s.run(t, "parked", first), `Bergen\u001b`)
	require.NotContains(t, s.run(t, "parked", "--no-payloads", first), "Bergen")
	for args, problem := range map[string]string{
		"retry ship " + second:            "is waiting behind an earlier event",
		"discard-parked billing " + first: "no match was found",
		"discard-parked ship placed/2":    "no match was found",
		"discard-group ship other":        "no match was found",
	} {
		require.ErrorContains(t, operator.Run(await.Unhurried(t.Context()), s.Store, strings.Fields("--yes "+args), nil, new(strings.Builder)), problem)
	}

	s.run(t, "discard-parked", "ship", first)
	s.AwaitParked(t)
	require.Contains(t, s.run(t, "event", "--json", "placed/1"), `"Kind": "discarded"`)
	require.Contains(t, s.run(t, "event", "--json", "paid/1"), `"Kind": "processed"`)
}

func TestPayloadsAreProtected(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.Send(t, "order/1", "O-1", strings.Repeat("Bergen", 100_000))

	body := s.get(t, "?event=order/1")
	require.Contains(t, body, "the full payload is 600,000 bytes")
	require.Less(t, len(body), 50<<10)

	_, body = request(t, http.MethodGet, s.URL+"?event=order/1", http.Header{"X-Guest": {"1"}})
	require.Contains(t, body, "handler error")
	require.NotRegexp(t, `Bergen|Kari|O-1|\?do=`, body)

	s.Exec(t, `update idempotency_call set answer = '"receipt"'`)
	hidden := operator.WithoutPayloads(operator.Handler(s.Store, anybody))
	for _, query := range []string{"?event=order/1", "?event=payment.capture/O-1", executed} {
		body = serve(t, hidden, http.MethodGet, query)
		require.Contains(t, body, "(hidden)")
		// A ticket begins with random capitals and digits.
		require.NotRegexp(t, `Bergen|Kari|[^"A-Z2-7]A4|amount|receipt`, body)
	}
}

func TestUnservedEventsNeedAPerson(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.Exec(t, `delete from idempotency_produced_message; delete from idempotency_call`)
	table := s.table()
	require.NoError(t, table.Maintain(t.Context(), "ship"))
	for i := range 2 {
		e := parked.Event{Name: "ship", SubscriberID: "ship", EventID: fmt.Sprint(i), Message: message.NewMessage("", nil)}
		require.NoError(t, table.Park(t.Context(), e, parked.Failure{State: parked.Retrying, Error: "timeout"}, parked.Limits{}))
	}
	require.Contains(t, s.get(t, ""), "2 parked events will be retried")

	s.Exec(t, `update idempotency_parked_name set served_at = 1`)

	for headline, out := range map[string]string{"2 problems need attention": s.get(t, ""), "2 things need you": s.run(t, "status")} {
		require.Contains(t, out, headline)
		require.Contains(t, out, "ship has 2 parked events, but no instance is running that handler")
	}
}
