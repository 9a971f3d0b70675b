package browser_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/operator"
)

func TestFailedSaveIsInView(t *testing.T) {
	t.Parallel()
	b := startBrowser(t)
	const save = "void document.querySelector('main button.primary').click()"
	requireInView := func(text string) {
		t.Helper()
		require.Contains(t, b.eval("document.querySelector('main > *').textContent"), text)
		require.Equal(t, true, b.eval("(box => box.top >= 0 && box.bottom <= innerHeight)(document.querySelector('main > *').getBoundingClientRect())"), text)
	}

	// Each editor comes with a change that a colleague makes in the meantime.
	const envelope = `'{"destination_topic":"theirs","uuid":"labels","payload":"e30="}'`
	for query, theirChange := range map[string]func(site *operatortest.Site){
		"?do=correct&of=billing&id=1": func(site *operatortest.Site) {
			theirs := parked.Correction{Name: "billing", ID: 1, Payload: []byte("theirs"), Replaces: []byte("old")}
			require.NoError(t, parked.Store(site.Store).ParkingTable().Correct(t.Context(), theirs))
		},
		"?do=correct-outbox&of=idempotency_outbox&id=1": func(site *operatortest.Site) {
			site.Exec(t, "update idempotency_outbox set payload = "+envelope)
		},
		"?do=resend&of=idempotency_outbox_aside&id=2&edit=1": func(site *operatortest.Site) {
			site.Exec(t, "update idempotency_outbox_aside set envelope = "+envelope)
		},
		"?do=executed&of=payment.capture&id=O-1": func(site *operatortest.Site) {
			site.Exec(t, `update idempotency_call set answer = '"theirs"'`)
		},
	} {
		for _, size := range [][2]int{{1366, 650}, {320, 568}} {
			b.call("Emulation.setDeviceMetricsOverride", object{"width": size[0], "height": size[1], "deviceScaleFactor": 1, "mobile": size[0] < 400})
			site := operatortest.NewSite(t)
			event := parked.Event{Name: "billing", SubscriberID: "billing", EventID: "placed", Message: message.NewMessage("", []byte("old"))}
			require.NoError(t, parked.Store(site.Store).ParkingTable().Park(t.Context(), event, parked.Failure{State: parked.Stuck}, parked.Limits{}))
			site.BlockOutbox(t, "labels")
			site.Exec(t, "insert into idempotency_outbox_aside select 2, now(), '{}', payload from idempotency_outbox")
			edit := func() {
				b.open(site.URL + query)
				b.eval(`void (document.querySelector('textarea').value = '"mine"')`)
				if !strings.Contains(query, "executed") {
					b.click("Preview changes")
					b.wait("scrollY > 0")
				}
			}

			edit()
			site.RefuseWrites(t)
			b.follow(func() { b.eval(save) })
			requireInView("The database didn't confirm the change")
			require.Equal(t, `"mine"`, b.eval("document.querySelector('textarea').value"))
			site.Exec(t, "drop function refuse cascade")

			edit()
			theirChange(site)
			b.follow(func() { b.eval(save) })
			requireInView("this item has been updated since you opened the page")
			require.Contains(t, b.eval("document.querySelector('main').innerHTML"), "theirs")
			require.NotContains(t, b.eval("document.querySelector('main form').innerHTML"), "mine")
			require.Contains(t, b.eval("document.querySelector('#unsaved').textContent"), `"mine"`)
		}
	}
}

func TestDoubleTapSendsOneRequest(t *testing.T) {
	t.Parallel()
	site, b := operatortest.NewStore(t), startBrowser(t)
	var posts atomic.Int32
	tapped := make(chan struct{})
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.Method {
		case http.MethodPost:
			posts.Add(1)
			<-tapped
		case http.MethodHead:
			close(tapped)
			return
		}

		// Each request reaches another instance.
		page := operator.Handler(site.Store, func(*http.Request) (string, bool) { return "ann", true })
		page.ServeHTTP(w, r.WithContext(await.Unhurried(r.Context())))
	}))
	t.Cleanup(server.Close)
	b.open(server.URL + "?do=pause&of=shipping")

	// The response to the first tap waits for the second.
	b.follow(func() {
		b.eval(`const tap = () => document.querySelector('main button').click()
			tap()
			void setTimeout(() => (tap(), fetch('?tapped', {method: 'HEAD'})), 150)`)
	})

	require.Contains(t, b.text(), "The pause is stored")
	require.EqualValues(t, 1, posts.Load())
}

func TestNoticeDoesNotOutliveItsChange(t *testing.T) {
	t.Parallel()
	site, b := operatortest.NewSite(t), startBrowser(t)
	b.stopClock()

	for _, update := range []func(){b.age, func() { b.follow(func() { b.eval("location.reload()") }) }} {
		b.open(site.URL + "?do=pause&of=shipping")
		b.click("Pause handler")
		require.Contains(t, b.text(), "The pause is stored")
		site.Exec(t, "delete from idempotency_claim where subscriber_id = '(paused) shipping'")

		update()

		b.wait("!document.body.innerText.includes('Paused handlers')")
		require.NotContains(t, b.text(), "The pause is stored")
	}
}
