package browser_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/operator"
)

// stopClock gives the page a clock that only [browser.age] moves, and counts its requests.
func (b *browser) stopClock() {
	b.t.Helper()
	b.call("Page.enable", nil)
	b.call("Page.addScriptToEvaluateOnNewDocument", object{"source": `var clock = 0, requests = 0, realFetch = fetch
		Date.now = () => clock
		fetch = (...args) => (requests++, realFetch(...args))`})
}

// age makes a refresh due.
func (b *browser) age() {
	b.t.Helper()
	b.eval("clock += 60000")
}

func (b *browser) waitText(text string) {
	b.t.Helper()
	b.wait("document.body.innerText.includes(" + quote(text) + ")")
}

func TestRefreshInBrowser(t *testing.T) {
	t.Parallel()
	s, b := operatortest.NewStore(t), startBrowser(t)
	page := operator.Handler(s.Store, nil)
	var trouble atomic.Pointer[http.HandlerFunc]
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if answer := trouble.Load(); answer != nil {
			(*answer)(w, r)
			return
		}
		page.ServeHTTP(w, r.WithContext(await.Unhurried(r.Context())))
	}))
	t.Cleanup(server.Close)
	rounds := 0
	// requireRefresh checks that new data appears after the function, and that the warning ends.
	requireRefresh := func(after func()) {
		t.Helper()
		rounds++
		s.Exec(t, fmt.Sprintf(`insert into idempotency_claim values ('round-%d', '1', now(), 'orders')`, rounds))
		after()
		b.waitText(fmt.Sprint("round-", rounds))
		require.NotContains(t, b.eval("document.body.innerText"), "Last updated at")
	}
	s.Exec(t, `insert into idempotency_claim select 'label', i, now() - i * interval '20 seconds', 'orders' from generate_series(100, 400) i`)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 375, "height": 600, "deviceScaleFactor": 1, "mobile": true})
	b.stopClock()
	b.open(server.URL)
	require.Contains(t, b.text(), "Busy handlers that went quiet")

	b.eval("scrollTo(0, 400)")
	requireRefresh(b.age)
	require.InDelta(t, 400, b.eval("scrollY"), 1)

	for _, use := range []struct{ begin, end string }{
		{"document.querySelector('input').focus()", "document.activeElement.blur()"},
		{"document.querySelector('input').value = 'O-1'", "document.querySelector('input').value = ''"},
		{"document.querySelector('main a').focus()", "document.activeElement.blur()"},
		{"getSelection().selectAllChildren(document.querySelector('h1'))", "getSelection().empty()"},
	} {
		b.eval("requests = 0; " + use.begin)
		b.age()
		b.waitText("The page won't refresh while you're typing")
		require.Zero(t, b.eval("requests"), use.begin)
		requireRefresh(func() { b.eval(use.end) })
	}

	// A click that opens a link in another tab leaves the focus on the link.
	requireRefresh(func() {
		b.eval(`var link = document.querySelector('main a'); link.onclick = e => e.preventDefault(); link.scrollIntoView({block: 'center'})`)
		x, y := b.eval("link.getClientRects()[0].x + 3"), b.eval("link.getClientRects()[0].y + 3")
		for _, event := range []string{"mousePressed", "mouseReleased"} {
			b.call("Input.dispatchMouseEvent", object{"type": event, "x": x, "y": y, "button": "left", "clickCount": 1})
		}
		b.wait("document.activeElement == link")
		b.age()
	})

	setHidden := func(isHidden bool) {
		b.eval(fmt.Sprintf("Object.defineProperty(document, 'hidden', {value: %t, configurable: true}); requests = 0; clock += 60000", isHidden))
		b.eval("document.dispatchEvent(new Event('visibilitychange'))")
	}
	setHidden(true)
	require.Zero(t, b.eval("requests"))
	requireRefresh(func() { setHidden(false) })

	for _, answer := range []http.HandlerFunc{
		func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
		func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "Bad Gateway", http.StatusBadGateway) },
		func(w http.ResponseWriter, _ *http.Request) { _, _ = fmt.Fprint(w, "<main>Log in</main>") },
	} {
		trouble.Store(&answer)
		b.age()
		b.waitText("The service can't be reached")
		require.Contains(t, b.text(), "3 problems need attention")
		trouble.Store(nil)
		requireRefresh(b.age)
	}

	// The person begins to type while the answer is on its way.
	b.eval("document.querySelector('main').id = 'old'; clock += 60000; document.dispatchEvent(new Event('visibilitychange')); document.querySelector('input').focus()")
	b.waitText("The page won't refresh while you're typing")
	require.Equal(t, "old", b.eval("document.querySelector('main').id"))
}

func TestAwaitedRetryLetsAPersonType(t *testing.T) {
	t.Parallel()
	s, b := operatortest.NewSite(t), startBrowser(t)
	event := parked.Event{Name: "ship", SubscriberID: "ship", EventID: "placed/1", Message: message.NewMessage("1", nil)}
	require.NoError(t, parked.Store(s.Store).ParkingTable().Park(t.Context(), event, parked.Failure{State: parked.Stuck}, parked.Limits{}))
	// The subscriber seems to run, but never takes the event.
	require.NoError(t, parked.Store(s.Store).ParkingTable().Maintain(t.Context(), "ship"))
	s.Exec(t, `update idempotency_parked_name set served_at = served_at * 2`)
	b.stopClock()
	b.open(s.URL)
	b.click("Retry")
	require.Contains(t, b.text(), "hasn't finished yet")
	require.Nil(t, b.eval("document.querySelector('meta[http-equiv]')"))

	b.eval("document.querySelector('summary').click()")
	b.age()
	b.waitText("The page won't refresh while you're typing")
	b.eval("document.querySelector('input').focus(); document.querySelector('summary').click()")
	b.call("Input.insertText", object{"text": "typed"})
	s.Exec(t, `delete from idempotency_parked`)
	b.eval("document.activeElement.blur(); document.dispatchEvent(new Event('visibilitychange'))")
	require.Zero(t, b.eval("requests"))

	b.eval("document.querySelector('form').reset()")
	b.waitText("The event is no longer parked.")
	b.eval("requests = 0; clock += 60000; document.dispatchEvent(new Event('visibilitychange'))")
	require.Zero(t, b.eval("requests"), "the result stays")
}
