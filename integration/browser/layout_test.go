package browser_test

import (
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
)

// An iPhone that is 390 pixels wide shows 664 pixels of a page between Safari's toolbars.
const (
	phoneWidth  = 390
	phoneHeight = 664
)

func TestFirstScreenOfAPhoneShowsTheProblem(t *testing.T) {
	t.Parallel()
	b := startBrowser(t)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": phoneWidth, "height": phoneHeight, "deviceScaleFactor": 1, "mobile": true})

	for text, cause := range map[string]func(*operatortest.Site){
		"no queue for labels": func(site *operatortest.Site) { site.BlockOutbox(t, "labels") },
		"overdue by 1 hour":   func(site *operatortest.Site) { site.Delay(t, 1, "now() - interval '1 hour'") },
		"no rate":             func(site *operatortest.Site) { park(t, site, "no rate", parked.Stuck) },
		"422 from the carrier": func(site *operatortest.Site) {
			site.Exec(t, `insert into idempotency_claim select 'ship', i, now(), 'orders' from generate_series(1, 6) i;
				insert into idempotency_change select i, '', 'ship', now(), 'OnFinalFailure', 'final-failure', '422 from the carrier' from generate_series(1, 6) i`)
		},
		"no column 0": func(site *operatortest.Site) {
			for i := range 5 {
				park(t, site, fmt.Sprint("no column ", i), parked.Retrying)
			}
		},
		"out of paper": func(site *operatortest.Site) {
			failed := idempotency.FailedEvent{SubscriberID: "shipping", EventID: "order/2", Error: "out of paper"}
			require.NoError(t, site.Store.SaveFailure(t.Context(), failed))
		},
		"payment.capture/O-2": func(site *operatortest.Site) {
			site.Exec(t, `insert into idempotency_call (name, key, request, begun_at, holder, held_until)
				values ('payment.capture', 'O-2', '{}', now() - interval '1 hour', '', now())`)
		},
		"SERVICE replay label --put-back": func(site *operatortest.Site) {
			site.Exec(t, `insert into idempotency_claim values ('(replaying) label', 'pause@0', now(), '')`)
		},
		"1 message from shipping": func(site *operatortest.Site) {
			site.Exec(t, `insert into idempotency_produced_message values ('shipping', 'order/1', 1, 'label 1', '{}', '')`)
		},
	} {
		site := newSiteWithDistractions(t)
		cause(site)

		b.open(site.URL)

		require.Regexp(t, "^(1 problem needs|6 problems need) attention", b.text(), text)
		require.LessOrEqual(t, b.bottomOf(text), float64(phoneHeight), text)
	}
}

func TestGeneralAdviceIsFoldedAway(t *testing.T) {
	t.Parallel()
	site, b := newSiteWithDistractions(t), startBrowser(t)
	site.BlockOutbox(t, "labels")
	folded := []string{"If you renamed or removed the handler", "idempotency set-aside idempotency_outbox 1"}

	b.open(site.URL)

	require.Contains(t, b.text(), "Check the consumer lag")
	require.Contains(t, b.text(), "Fix the cause of the error")
	for _, text := range folded {
		require.NotContains(t, b.text(), text)
	}

	b.eval("document.querySelectorAll('summary').forEach(summary => summary.click())")

	for _, text := range folded {
		require.Contains(t, b.text(), text)
	}
}

// newSiteWithDistractions returns a site whose overview has plenty to say, though nothing on it
// counts as a problem: a handler that goes quiet daily, a recent pause and an event that will be retried.
func newSiteWithDistractions(t *testing.T) *operatortest.Site {
	t.Helper()
	site := operatortest.NewSite(t)
	site.Exec(t, `delete from idempotency_produced_message; delete from idempotency_call;
		insert into idempotency_claim values ('(paused) audit', 'pause@0', now() - interval '10 minutes', '');
		insert into idempotency_claim values ('label', 'yesterday', now() - interval '27 hours', 'orders');
		insert into idempotency_claim select 'label', at, at, 'orders'
		from generate_series(now() - interval '5 hours', now() - interval '3 hours', '20 seconds') at`)
	park(t, site, "timeout", parked.Retrying)
	return site
}

// park parks an event for a handler that is running. The error is also the event's ID and ordering key.
func park(t *testing.T, site *operatortest.Site, errorText string, state parked.State) {
	t.Helper()
	table := parked.Store(site.Store).ParkingTable()
	event := parked.Event{Name: "billing", SubscriberID: "billing", EventID: errorText, Key: errorText, Message: message.NewMessage("", nil)}

	require.NoError(t, table.Maintain(t.Context(), "billing"))
	require.NoError(t, table.Park(t.Context(), event, parked.Failure{State: state, Error: errorText, Attempts: 1}, parked.Limits{}))
}

// bottomOf returns how far down the page the innermost element with the text ends, in the first card that has it.
func (b *browser) bottomOf(text string) any {
	b.t.Helper()
	hasText := "e => e.textContent.includes(" + quote(text) + ")"
	card := "[...document.querySelectorAll('section')].find(" + hasText + ")"
	return b.eval("[..." + card + ".querySelectorAll('*')].findLast(" + hasText + ").getBoundingClientRect().bottom")
}
