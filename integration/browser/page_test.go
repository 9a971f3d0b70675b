// Package browser_test uses the operator's page as a person does. It needs PostgreSQL and Chromium.
package browser_test

import (
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
)

func TestPageInBrowser(t *testing.T) {
	t.Parallel()
	s, b := operatortest.NewSite(t), startBrowser(t)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true})

	// With the keyboard: past the title to the search.
	b.open(s.URL)
	require.Contains(t, b.text(), "2 problems need attention")
	b.press("Tab", "")
	b.press("Tab", "")
	b.call("Input.insertText", object{"text": "order/1"})
	b.follow(func() { b.press("Enter", "\r") })
	require.Contains(t, b.text(), "Redeliveries will be skipped, because this handler processed the event 1 hour ago.")
	b.eval("document.querySelector('summary').click()")
	require.Contains(t, b.text(), "<b>label</b>\n  A4")

	b.click("Discard messages")
	require.Contains(t, b.text(), "deleted without being published")
	b.click("Discard messages")
	require.Contains(t, b.text(), "The messages were deleted.")
	record, err := s.Store.Lookup(t.Context(), operatortest.Order)
	require.NoError(t, err)
	require.Empty(t, record.Produced)

	b.open(s.URL + "?event=order/1")
	b.eval("document.querySelectorAll('section')[1].scrollIntoView()")
	b.follow(func() { b.eval("void document.querySelectorAll('section')[1].querySelector('nav a').click()") })
	require.Contains(t, b.text(), "For shipping")
	b.click("Process again")
	record, err = s.Store.Lookup(t.Context(), operatortest.Order)
	require.NoError(t, err)
	require.Nil(t, record)

	b.open(s.URL)
	b.click("Executed")
	require.Contains(t, b.text(), `"amount": 12`)
	b.eval(`void (document.querySelector('textarea').value = '{"charge":"ch_1"}')`)
	b.click("Mark as executed")
	require.Contains(t, b.text(), "The response was saved.")
	b.click("Replace response")
	require.Contains(t, b.text(), `"charge": "ch_1"`)
	b.eval(`void (document.querySelector('textarea').value = '{"id":"ch_1"}')`)
	b.click("Replace response")
	call, err := s.Store.LookupCall(t.Context(), operatortest.Payment)
	require.NoError(t, err)
	require.JSONEq(t, `{"id":"ch_1"}`, string(call.Answer))
	b.open(s.URL)
	require.Contains(t, b.text(), "No failed or parked events")

	s.Exec(t, `update idempotency_call set answer = null`)
	b.open(s.URL)
	b.click("Not executed")
	b.click("Mark as not executed")
	call, err = s.Store.LookupCall(t.Context(), operatortest.Payment)
	require.NoError(t, err)
	require.Nil(t, call)

	long := strings.Repeat("create-label", 20)
	s.Exec(t, `insert into idempotency_claim values ('`+long+`', 'order/2', now(), 'orders')`)
	b.open(s.URL + "?do=forget&id=order/2&of=" + long) // which checks the width
	require.Contains(t, b.text(), long)

	for _, id := range operatortest.Hostile {
		b.open(s.URL + "?event=" + url.QueryEscape(id))
		require.Contains(t, b.text(), "hostile", "%q", id)
		b.click("Process again")
		b.click("Process again")
		require.Nil(t, b.eval("window.isHacked"))
		record, err := s.Store.Lookup(t.Context(), idempotency.Key{SubscriberID: "hostile", EventID: id})
		require.NoError(t, err)
		require.Nil(t, record, "%q", id)
	}
	b.open(s.URL + "?event=%00%ff%E2%80%AE")
	require.Contains(t, b.text(), `\u0000\xff\u202e`)
	require.Contains(t, b.text(), "No matches were found")
}

func TestRetryInBrowser(t *testing.T) {
	t.Parallel()
	site, b := operatortest.NewSite(t), startBrowser(t)
	s := operatortest.NewShop(t, site)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true})
	s.Send(t, "placed/1", "O-1", operatortest.Hostile[0])
	s.Send(t, "paid/1", "O-1", "")
	s.Send(t, "placed/2", "O-2", "")
	s.IsFixed.Store(true)

	b.open(site.URL)
	require.Contains(t, b.text(), "4 problems need attention")
	b.click("2 events")
	b.click("placed/1")
	for _, part := range []string{operatortest.Hostile[0], "customer: Kari", "Ordering key\nO-1", "Attempts\n1", "paid/1", "no rate for O-1"} {
		require.Contains(t, b.text(), part)
	}
	// The next page reloads itself, so the test cannot inspect it as click does.
	b.eval("void document.querySelector('main button').click()")

	s.AwaitParked(t, "placed/2")
	b.wait("document.body.innerText.includes('The retry succeeded')")

	s.IsFixed.Store(false)
	s.Send(t, "placed/3", "Norway", "")
	b.open(site.URL)
	b.click("Discard")
	require.Equal(t, "rgb(179, 38, 30)", b.eval("getComputedStyle(document.querySelector('main button')).backgroundColor"))
	b.click("Cancel")
	s.IsFixed.Store(true)
	b.eval("void [...document.querySelectorAll('button')].find(e => e.textContent == 'Retry all').click()")
	b.wait("document.body.innerText.includes('The retry of 2 events has finished with no failures')")
}

func TestRepairsInBrowser(t *testing.T) {
	t.Parallel()
	site, b := operatortest.NewSite(t), startBrowser(t)
	s := operatortest.NewShop(t, site)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true})
	hostile := "</textarea>" + operatortest.Hostile[0] + operatortest.Hostile[1]
	requireText := func(want string) {
		t.Helper()
		require.Contains(t, b.text(), want)
		require.Zero(t, b.eval("document.querySelectorAll('main script, img').length"))
	}

	// Browsers drop the first line break of a text area, and change the others.
	s.Send(t, "placed/1", "O-1", "\n"+hostile+"\nzip: none\n")
	b.open(site.URL + "?event=placed/1")
	b.click("Correct")
	b.eval("const area = document.querySelector('textarea'); area.value = area.value.replace('none', '5003')")
	b.click("Preview changes")
	requireText(hostile + "\n- zip: none\n+ zip: 5003")
	b.eval("void document.querySelector('button.primary').click()")
	b.wait("document.body.innerText.includes('The retry failed')")
	requireText("ann corrected the event for ship")
	content, err := parked.Store(site.Store).ParkingTable().Content(t.Context(), 1, 1000)
	require.NoError(t, err)
	require.Equal(t, "\n"+hostile+"\nzip: 5003\n", string(content.Correction))

	b.open(site.URL + "?event=" + url.QueryEscape(hostile))
	b.eval("document.querySelector('summary').click(); document.querySelector('[name=of]').value = 'ship'")
	b.click("Skip")
	requireText("This handler won't process the event")
	b.click("Skip it")
	requireText("ann skipped the event for ship")
	s.Send(t, hostile, "O-2", "")
	s.AwaitParked(t, "placed/1")
	b.open(site.URL + "?event=textarea")
	requireText(hostile + " skipped")

	site.BlockOutbox(t, hostile)
	b.open(site.URL)
	requireText("1 message, the oldest 1 hour ago")
	requireText("no queue for " + hostile)
	b.click("message 1")
	requireText("payload " + hostile)
	b.click("Discard")
	requireText("This can't be undone")
	b.click("Discard message")
	requireText("idempotency_outbox empty")
}

func TestDelayedMessagesInBrowser(t *testing.T) {
	t.Parallel()
	site, b := operatortest.NewSite(t), startBrowser(t)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true})
	site.Exec(t, "delete from idempotency_produced_message; delete from idempotency_call")
	const countHighlights = "document.querySelectorAll('section.open, section .warm').length"

	site.Delay(t, 12, "now() + interval '150 minutes'")
	b.open(site.URL)
	require.Contains(t, b.text(), "No failed or parked events")
	require.Regexp(t, `idempotency_outbox_delayed 12 delayed messages\s+Next due: .* UTC, in 2 hours`, b.text())
	require.Zero(t, b.eval(countHighlights))

	site.Delay(t, 10_000, "now() - interval '1 hour'")
	b.open(site.ReadOnlyURL)
	require.Contains(t, b.text(), "1 problem needs attention")
	require.Regexp(t, `at least 10,000 delayed messages\s+Next due: .* UTC, overdue by 1 hour`, b.text())
	require.EqualValues(t, 2, b.eval(countHighlights))
}

func TestOverviewFitsASmallPhone(t *testing.T) {
	t.Parallel()
	s, b := operatortest.NewSite(t), startBrowser(t)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 320, "height": 568, "deviceScaleFactor": 1, "mobile": true})
	s.Exec(t, `insert into idempotency_claim select 'label', i, now() - i * interval '1 second', 'orders' from generate_series(700, 40000) i;
		analyze idempotency_claim`)

	b.open(s.URL) // which checks the width

	require.Regexp(t, `quiet\s+\d+ minutes ago`, b.text())
}
