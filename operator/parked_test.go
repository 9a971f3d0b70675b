package operator_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/parked"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
)

func await(t *testing.T, condition func() bool) {
	t.Helper()
	require.Eventually(t, condition, time.Minute, 10*time.Millisecond)
}

// shop is a site with a consumer that parks all events until it is fixed.
type shop struct {
	*site
	broker  *gochannel.GoChannel
	isFixed atomic.Bool
}

func newShop(t *testing.T) *shop {
	t.Helper()
	s := &shop{site: newSite(t), broker: gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)}
	require.NotContains(t, s.get(t, ""), "lacks a part", "the page works before the table exists")
	require.NoError(t, parking.Migrate(t.Context(), s.store))
	lot, err := parking.New(t.Context(), s.store, parking.WithLogger(watermill.NopLogger{}), parking.WithBackoff(100*time.Millisecond, time.Second),
		parking.WithKey(func(msg *message.Message) string { return msg.Metadata.Get("order") }))
	require.NoError(t, err)
	idem, err := idempotency.New(s.store, idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{}, nil)
	require.NoError(t, err)
	idem.Install(router)
	router.AddConsumerHandler("ship", "orders", lot.Subscriber("ship", s.broker), func(msg *message.Message) error {
		if s.isFixed.Load() {
			return nil
		}
		return idempotency.Permanent(errors.New("no rate for " + msg.Metadata.Get("order")))
	})
	var running sync.WaitGroup
	running.Go(func() { _ = router.Run(t.Context()) })
	t.Cleanup(running.Wait)
	<-router.Running()
	return s
}

// send returns when the event is parked or processed.
func (s *shop) send(t *testing.T, id, order, payload string) {
	t.Helper()
	msg := message.NewMessage(id, []byte(payload))
	msg.Metadata = message.Metadata{"order": order, "customer": "Kari"}
	require.NoError(t, s.broker.Publish("orders", msg))
}

// awaitParked waits until exactly these events are parked.
func (s *shop) awaitParked(t *testing.T, ids ...string) {
	t.Helper()
	table, err := parking.TableOf(s.store)
	require.NoError(t, err)
	await(t, func() bool {
		events, err := table.List(t.Context(), parking.Query{})
		return err == nil && slices.EqualFunc(events, ids, func(e parking.Event, id string) bool { return e.EventID == id })
	})
}

func TestRetryInBrowser(t *testing.T) {
	t.Parallel()
	s, b := newShop(t), startBrowser(t)
	b.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true})
	s.send(t, "placed/1", "O-1", hostile[0])
	s.send(t, "paid/1", "O-1", "")
	s.send(t, "placed/2", "O-2", "")
	s.isFixed.Store(true)

	b.open(s.url)
	require.Contains(t, b.text(), "4 things need you")
	b.click("2 events")
	b.click("placed/1")
	for _, part := range []string{hostile[0], "customer: Kari", "Key\nO-1", "Attempts\n1", "paid/1", "no rate for O-1"} {
		require.Contains(t, b.text(), part)
	}
	// The next page reloads itself, so the test cannot inspect it as click does.
	b.eval("void document.querySelector('main button').click()")

	s.awaitParked(t, "placed/2")
	b.wait("document.body.innerText.includes('this subscriber processed the event')")
}

func TestParkedGroupIsChangedAsSeen(t *testing.T) { //nolint:paralleltest // it replaces the default logger
	var logs buffer
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&logs, nil)))
	s := newShop(t)
	s.send(t, "placed/1", "O-1", "")
	s.send(t, "placed/2", "O-2", "")
	discard := link(t, s.get(t, ""), "?do=discard-group")
	form := s.look(t, discard)
	s.send(t, "placed/3", "O-3", "")
	s.send(t, "placed/4", "O-4", "")

	code, _ := s.post(t, discard, nil)
	require.Equal(t, http.StatusConflict, code, "nobody has looked")
	s.send(t, "other", "Norway", "")
	code, _ = s.post(t, "?do=discard-group&of=ship&id="+parked.GroupOf("no rate for Norway"), form)
	require.Equal(t, http.StatusConflict, code, "the form is from another group")
	_, body := s.post(t, discard, form)
	require.Contains(t, body, "Discarded: 2 events.")
	require.Contains(t, s.get(t, "?event=placed/1"), "somebody discarded the event")

	var status struct{ ParkedGroups []parking.Group }
	require.NoError(t, json.Unmarshal([]byte(s.run(t, "status", "--json")), &status))
	group := status.ParkedGroups[0]
	s.send(t, "placed/5", "O-5", "")
	require.Contains(t, s.run(t, "group", "ship", group.ID), "placed/5")
	s.isFixed.Store(true)
	require.Contains(t, s.run(t, "retry-group", "--yes", "--token", group.Token, "ship", group.ID), "for 2 events")
	s.awaitParked(t, "other", "placed/5")

	logs.mu.Lock()
	defer logs.mu.Unlock()
	require.Regexp(t, `user=ann action=discard-group of=ship .* events=2`, logs.String())
	require.Regexp(t, `action=retry-group of=ship .* events=2`, logs.String())
}

func TestParkedEventInCommand(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.send(t, "placed/1", "O-1", "Bergen\x1b")
	s.send(t, "paid/1", "O-1", "")
	s.isFixed.Store(true)
	var events []struct {
		Parked struct {
			ID    json.Number
			Ahead struct{ ID json.Number }
		}
	}
	require.NoError(t, json.Unmarshal([]byte(s.run(t, "event", "--json", "paid/1")), &events))
	first, second := events[0].Parked.Ahead.ID.String(), events[0].Parked.ID.String()

	require.Regexp(t, `placed/1 +ship .* waiting for you +no rate for O-1`, s.run(t, "status"))
	require.Contains(t, s.run(t, "event", "no rate"), "placed/1")
	require.Contains(t, s.run(t, "parked", first), `Bergen\u001b`)
	require.NotContains(t, s.run(t, "parked", "--no-payloads", first), "Bergen")
	for args, problem := range map[string]string{
		"retry ship " + second:            "waits behind an earlier one",
		"discard-parked billing " + first: "nothing to change",
		"discard-parked ship placed/1":    "nothing to change",
		"discard-group ship other":        "nothing to change",
	} {
		require.ErrorContains(t, operator.Run(t.Context(), s.store, strings.Fields("--yes "+args), nil, new(strings.Builder)), problem)
	}

	s.run(t, "discard-parked", "ship", first)
	s.awaitParked(t)
	require.Contains(t, s.run(t, "event", "--json", "placed/1"), `"Kind": "discarded"`)
	require.Contains(t, s.run(t, "event", "--json", "paid/1"), `"Kind": "processed"`)
}

func TestPayloadsAreProtected(t *testing.T) {
	t.Parallel()
	s := newShop(t)
	s.send(t, "order/1", "O-1", strings.Repeat("Bergen", 100_000))

	body := s.get(t, "?event=order/1")
	require.Contains(t, body, "The payload has 600,000 bytes")
	require.Less(t, len(body), 50<<10)

	_, body = request(t, http.MethodGet, s.url+"?event=order/1", http.Header{"X-Guest": {"1"}})
	require.Contains(t, body, "no rate for O-1")
	require.NotRegexp(t, `Bergen|Kari|\?do=`, body)

	s.exec(t, `update idempotency_call set answer = '"receipt"'`)
	hidden := operator.WithoutPayloads(operator.Handler(s.store, anybody))
	for _, query := range []string{"?event=order/1", "?event=payment.capture/O-1", executed} {
		body = serve(t, hidden, http.MethodGet, query)
		require.Contains(t, body, "(hidden)")
		require.NotRegexp(t, `Bergen|Kari|A4|amount|receipt`, body)
	}
}

func TestUnservedEventsNeedAPerson(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.exec(t, `delete from idempotency_produced_message; delete from idempotency_call`)
	require.NoError(t, parking.Migrate(t.Context(), s.store))
	table := s.store.ParkingTable()
	require.NoError(t, table.Serve(t.Context(), "ship"))
	for i := range 2 {
		e := parked.Event{Name: "ship", SubscriberID: "ship", EventID: fmt.Sprint(i), Message: message.NewMessage("", nil)}
		require.NoError(t, table.Park(t.Context(), e, parked.Failure{State: parked.Retrying, Error: "timeout"}, parked.Limits{}))
	}
	require.Contains(t, s.get(t, ""), "2 parked events will be retried")

	s.exec(t, `update idempotency_parked_name set served_at = 1`)

	for _, out := range []string{s.get(t, ""), s.run(t, "status")} {
		require.Contains(t, out, "2 things need you")
		require.Contains(t, out, "No running subscriber serves ship, which has 2 parked events")
	}
}
