package browser_test

import (
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
)

func TestPauseInBrowser(t *testing.T) {
	t.Parallel()
	site, b, log := operatortest.NewSite(t), startBrowser(t), &logtest.Log{}
	s := operatortest.NewShop(t, site, idempotency.WithPause(), idempotency.WithLogger(log.Logger()))
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true})
	processed := func() []string {
		return column(t, site, `select event_id from idempotency_claim where subscriber_id = 'ship' order by claimed_at`)
	}
	awaitPause := func(number int) {
		await.Value(t, number, func() int { return len(log.With("the handler is paused")) })
	}
	s.Send(t, "placed/1", "O-1", "")
	s.IsFixed.Store(true)
	s.Send(t, "placed/2", "O-2", "")

	// The handlers are at the end of a long page, so a link on the first screen leads there.
	b.open(site.URL)
	b.tabTo("Pause a handler")
	require.Zero(t, b.eval("scrollY"))
	b.press("Enter", "\r")
	b.wait("scrollY > 0")
	b.click("ship")
	b.click("Pause")
	b.click("Pause handler")
	require.Contains(t, b.text(), "ship has been paused since")
	awaitPause(1)
	s.Queue(t, "O-2", "paid/2", "packed/2")

	// The pause explains why a retry does not end, so it stands above the event.
	b.click("placed/1")
	require.Equal(t, "Paused handlers", b.eval("document.querySelector('h2').textContent"))
	b.click("Retry")
	require.Contains(t, b.text(), "the retry won't start until you resume it")

	b.open(site.ReadOnlyURL)
	require.Contains(t, b.text(), "ship paused")
	b.requireNoButtons()
	b.click("ship")
	require.Contains(t, b.text(), "ann paused processing")
	b.requireNoButtons()

	await.True(t, func() bool {
		b.open(site.URL + "?changes=ship")
		return strings.Contains(b.text(), "None of its events, including parked ones, will be processed until it's resumed.")
	})
	b.click("Resume")
	require.Regexp(t, `ann ran pause at [\d :-]+ UTC`, b.text())
	require.Equal(t, []string{"placed/2"}, processed())
	b.click("Resume handler")
	require.NotContains(t, b.text(), "Paused handlers")
	await.Value(t, 4, func() int { return len(processed()) })
	require.Regexp(t, "placed/2 .*paid/2 .*packed/2", strings.Join(processed(), " "))
	s.AwaitParked(t)

	// The same works with only a keyboard and without JavaScript.
	b.call("Emulation.setScriptExecutionDisabled", object{"value": true})
	b.open(site.URL)
	require.Equal(t, "undefined", b.eval("typeof refresh"))
	b.enter("ship")
	b.enter("Pause")
	b.enter("Pause handler")
	awaitPause(2)
	s.Queue(t, "O-2", "sent/2")
	b.enter("Refresh")
	b.enter("Resume")
	require.NotContains(t, processed(), "sent/2")
	b.enter("Resume handler")
	await.Value(t, 5, func() int { return len(processed()) })
}

func TestForgottenAndMistypedPausesInBrowser(t *testing.T) {
	t.Parallel()
	site, b := operatortest.NewSite(t), startBrowser(t)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 375, "height": 740, "deviceScaleFactor": 1, "mobile": true})
	site.Exec(t, `delete from idempotency_produced_message; delete from idempotency_call;
		insert into idempotency_claim values ('shop.label', '1', now() - interval '9 days', 'orders'), ('(paused) shop.label', 'pause@0', now() - interval '8 days', '')`)

	b.open(site.URL)
	require.Regexp(t, "(?s)1 problem needs attention.*ask the person who paused it", b.text())
	b.click("Resume")
	require.Contains(t, b.text(), "The handler has been paused since", "the record of the change has expired")

	b.open(site.URL + "?changes=label")
	b.click("Pause")
	require.Contains(t, b.text(), `Did you mean "shop.label"?`)
	b.click("Pause handler")
	require.Contains(t, b.text(), "it only affects a handler with exactly this subscriber ID")
}

func TestDiscardOfAKeyInBrowser(t *testing.T) {
	t.Parallel()
	site, b := operatortest.NewSite(t), startBrowser(t)
	s := operatortest.NewShop(t, site, idempotency.WithPause())
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true})
	// The flood fills more than one page of changes.
	var flood []string
	for i := range 25 {
		id := fmt.Sprint("flood/", i)
		if i < len(operatortest.Hostile) {
			id = operatortest.Hostile[i]
		}
		flood = append(flood, id)
		s.Send(t, id, operatortest.Hostile[1], "")
	}

	for _, query := range []string{"?parked=1", "?changes=ship"} {
		b.open(site.ReadOnlyURL + query)
		require.Contains(t, b.text(), "ship")
		b.requireNoButtons()
	}

	b.open(site.URL)
	b.enter("Discard this and 24 more")
	require.Contains(t, b.text(), "Discard this event and the 24 waiting behind it?")
	require.Equal(t, "rgb(179, 38, 30)", b.eval("getComputedStyle(document.querySelector('main button')).backgroundColor"))
	b.requireNoMarkup()
	// The person has not seen these events.
	s.Send(t, "late/1", operatortest.Hostile[1], "")
	s.Send(t, "placed/2", "O-2", "")
	b.enter("Discard events")
	require.Contains(t, b.text(), "Discarded 25 events")
	s.AwaitParked(t, "late/1", "placed/2")
	require.ElementsMatch(t, flood, column(t, site, `select event_id from idempotency_claim where subscriber_id = 'ship'`))

	listed := func() []any {
		b.requireNoMarkup()
		require.Contains(t, b.text(), "ann discarded the event")
		ids, _ := b.eval("[...document.querySelectorAll('li a')].map(a => new URL(a.href).searchParams.get('event'))").([]any)
		return ids
	}
	b.click("ship")
	first := listed()
	require.Len(t, first, 20)
	b.enter("Next")
	require.ElementsMatch(t, flood, append(listed(), first...))
	require.NotContains(t, b.text(), "Next")
	b.enter("Previous")
	require.Equal(t, first, listed())
}

func TestHostileSubscriberIDsInBrowser(t *testing.T) {
	t.Parallel()
	site, b := operatortest.NewSite(t), startBrowser(t)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true})
	pauses := func() []string {
		return column(t, site, `select subscriber_id from idempotency_claim where subscriber_id like '(paused) %'`)
	}
	// One ID has all troubles, and a word that is wider than the window.
	id := strings.Join(operatortest.Hostile[:5], "") + strings.Repeat("W", 80) + " "
	_, err := site.Pool.Exec(t.Context(), `insert into idempotency_claim values ($1, 'order/1', now(), 'orders')`, id)
	require.NoError(t, err)
	openHandler := func() {
		b.requireNoMarkup()
		b.follow(func() { b.eval(`void [...document.links].find(a => a.textContent.includes('WWW')).click()`) })
		require.Equal(t, id, b.eval("new URL(location).searchParams.get('changes')"))
		require.Contains(t, b.text(), `\u202etxt.exe`)
		b.requireNoMarkup()
	}

	b.open(site.URL)
	openHandler()
	b.click("Pause")
	b.requireNoMarkup()
	b.click("Pause handler")
	require.Equal(t, []string{"(paused) " + id}, pauses())
	openHandler()
	b.click("Resume")
	b.requireNoMarkup()
	b.click("Resume handler")
	require.Empty(t, pauses())

	b.open(site.URL + "?changes=" + url.QueryEscape(id))
	require.Regexp(t, "(?s)ann resumed processing.*ann paused processing", b.text())
	b.requireNoMarkup()

	// No database can store this ID.
	b.open(site.URL + "?changes=%00%ff")
	require.NotContains(t, b.text(), "couldn't be read")
	b.click("Pause")
	require.Contains(t, b.text(), "This change can't be made.")
	require.Empty(t, pauses())
}

// requireNoButtons checks that the page offers no change.
func (b *browser) requireNoButtons() {
	b.t.Helper()
	require.Zero(b.t, b.eval(`document.querySelectorAll('main :is(form, button, a[href*="do="], a[href="#handlers"])').length`), b.text())
}

// requireNoMarkup checks that no ID has become a part of the page, or turns the text around.
func (b *browser) requireNoMarkup() {
	b.t.Helper()
	require.Equal(b.t, false, b.eval(`!!(window.isHacked || document.querySelector('main script, img') || document.body.innerText.includes('\u202e'))`))
}

func column(t *testing.T, site *operatortest.Site, query string) []string {
	t.Helper()
	rows, err := site.Pool.Query(t.Context(), query)
	require.NoError(t, err)
	values, err := pgx.CollectRows(rows, pgx.RowTo[string])
	require.NoError(t, err)
	return values
}
