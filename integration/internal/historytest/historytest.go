// Package historytest searches for ordering keys, as support would through the CLI and the web UI.
package historytest

import (
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
)

// Run runs all scenarios.
func Run(t *testing.T, drivers dbtest.Drivers) {
	drivers.Run(t, dbtest.Scenarios{
		"ExplainsEachOrder":     testExplainsEachOrder,
		"KeepsOperatorsChanges": testKeepsOperatorsChanges,
		"ParkingHasAnotherKey":  testParkingHasAnotherKey,
		"ListsKeylessProblems":  testListsKeylessProblems,
		"HiddenWithPayloads":    testHiddenWithPayloads,
		"AwaitsOtherHandlers":   testAwaitsOtherHandlers,
		"EachBlockedKeyIsStuck": testEachBlockedKeyIsStuck,
		"IsErased":              testIsErased,
		"EndsWithTheRetention":  testEndsWithTheRetention,
		"Pages":                 testPages,
		"AnyKeyWorks":           testAnyKeyWorks,
		"FailuresAndSkips":      testFailuresAndSkips,
		"ScansLargeOutboxes":    testScansLargeOutboxes,
		"NoKeyWithoutTheOption": testNoKeyWithoutTheOption,
	})
}

// These are an order's steps up to each of its events.
var (
	placed = []string{
		"finished processed shop.reserve", "finished processed shop.remind", "finished processed shop.stats",
		"waiting delayed reminders",
	}
	paid     = with(placed, "finished call shop.charge payment.capture", "finished processed shop.charge")
	emailed  = with(paid, "finished call shop.email email.send", "finished processed shop.email")
	complete = with(emailed, "finished processed shop.label")
)

func with(steps []string, more ...string) []string {
	return slices.Concat(steps, more)
}

// PlaceFourOrders leaves 4711 complete, 4712 parked, 4713 with an uncertain call, and 4714 with a
// message that the broker refuses.
func (s *Shop) PlaceFourOrders() {
	s.t.Helper()
	s.Place("4711", Fine)
	s.Place("4712", BadZip)
	s.Place("4713", LostResponse)
	s.Place("4714", TooLarge)

	s.AwaitSteps("4711", complete...)
	s.AwaitSteps("4712", with(emailed, "stuck parked shop.label")...)
	s.AwaitSteps("4713", with(placed, "stuck call shop.charge payment.capture", "stuck parked shop.charge payment.capture")...)
	s.awaitRefusal("4714")
}

// awaitRefusal outwaits another error, with which the outbox holds back labels while the service starts.
func (s *Shop) awaitRefusal(order string) {
	s.t.Helper()
	s.AwaitSteps(order, with(complete, "stuck outbox labels")...)
	await.True(s.t, func() bool {
		return slices.ContainsFunc(readHistory(s.t, s.Store, order).Steps, func(found step) bool {
			return strings.Contains(found.Error, "larger than the broker's limit")
		})
	})
}

func testExplainsEachOrder(t *testing.T, d dbtest.Driver) {
	s := OpenShop(t, d, nil)
	s.Place("47120", BadZip)
	s.PlaceFourOrders()

	for order, texts := range map[string][]string{
		"4711": {"Nothing needs attention, and 1 step is waiting.", "order_id", "retention period", "other services"},
		"4712": {"1 step needs attention.", "invalid zip"},
		"4713": {"2 steps need attention.", "call is uncertain"},
		"4714": {"1 step needs attention.", "larger than the broker's limit"},
	} {
		out, html := run(t, s.Store, "event", order), page(t, UI(s.Store), "event="+order)
		for _, text := range texts {
			require.Contains(t, out, text)
			require.Contains(t, html, text)
		}

		require.NotContains(t, out, "Matching", "order 47120 isn't part of 4712")
		require.NotContains(t, html, "Matching")
		require.NotContains(t, html, "?do=", "a timeline has no buttons, so it can't have another order's")
		require.Equal(t, strings.Count(out, "\n!!"), strings.Count(html, `<li class="stuck"`))

		h := readHistory(t, s.Store, order)
		require.Empty(t, h.Gaps)
		require.True(t, slices.IsSortedFunc(h.Steps, func(a, b step) int { return a.Time.Compare(b.Time) }))
	}

	call := s.find("4711", "finished call shop.charge payment.capture")
	require.Equal(t, s.find("4711", "finished processed shop.charge").EventID, call.EventID)
	require.Regexp(t, `(?s)made by +`+call.EventID+` for shop.charge.*idempotency event 4711\n`, run(t, s.Store, "event", call.Call))
	require.Regexp(t, `(?s)href="\?event=4711".*Made by.*`+call.EventID, page(t, UI(s.Store), "event="+url.QueryEscape(call.Call)))

	require.Contains(t, run(t, s.Store, "event", "no such order"), "Nothing is recorded under this ordering key")
}

func testKeepsOperatorsChanges(t *testing.T, d dbtest.Driver) {
	s := OpenShop(t, d, nil)
	s.PlaceFourOrders()

	s.Place("4716", Fine)
	s.AwaitSteps("4716", complete...)
	run(t, s.Store, "forget", "shop.stats", "placed/4716")
	forgotten := slices.DeleteFunc(slices.Clone(complete), func(text string) bool { return strings.HasSuffix(text, "shop.stats") })
	s.AwaitSteps("4716", with(forgotten, "finished change forget shop.stats", "waiting awaited shop.stats")...)

	run(t, s.Store, "discard-parked", "shop.label", s.find("4712", "stuck parked shop.label").EventID)
	s.AwaitSteps("4712", with(emailed, "finished discarded shop.label", "finished change discard-parked shop.label")...)

	name, key, _ := strings.Cut(s.find("4713", "stuck call shop.charge payment.capture").Call, "/")
	run(t, s.Store, "not-executed", name, key)
	s.AwaitSteps("4713", with(placed, "finished change not-executed", "stuck parked shop.charge")...)

	run(t, s.Store, "set-aside", "idempotency_outbox", "--topic", "labels")
	s.AwaitSteps("4714", with(complete, "finished change set-aside", "stuck set-aside labels")...)

	aside := s.find("4714", "stuck set-aside labels")
	require.Contains(t, aside.Error, "larger than the broker's limit")
	run(t, s.Store, "discard-outbox", aside.Outbox, strconv.FormatInt(aside.Number, 10))
	s.AwaitSteps("4714", with(complete, "finished change set-aside", "finished change discard-outbox")...)

	s.Place("4715", ClosedAccount)
	s.AwaitSteps("4715", with(paid, "finished processed shop.label", "finished failed shop.email")...)
	require.Contains(t, s.find("4715", "finished failed shop.email").Error, "no such mailbox")
}

func testEachBlockedKeyIsStuck(t *testing.T, d dbtest.Driver) {
	s := OpenShop(t, d, nil)
	s.Place("1", TooLarge)
	s.awaitRefusal("1")

	s.Place("2", TooLarge)
	s.AwaitSteps("2", with(complete, "stuck outbox labels")...)
	s.awaitRefusal("1")
}

func testParkingHasAnotherKey(t *testing.T, d dbtest.Driver) {
	s := OpenShop(t, d, func(broker message.Subscriber) message.Subscriber {
		return parking.Wrap(broker, parking.WithRetries(0), parking.WithKey(func(*message.Message) string { return "warehouse" }))
	})

	s.Place("1", BadZip)
	s.AwaitSteps("1", with(emailed, "stuck parked shop.label")...)
	s.Place("2", Fine)
	s.AwaitSteps("2", with(emailed, "stuck parked shop.label")...)

	run(t, s.Store, "discard-parked", "shop.label", s.find("1", "stuck parked shop.label").EventID)
	s.AwaitSteps("1", with(emailed, "finished discarded shop.label", "finished change discard-parked shop.label")...)
	s.AwaitSteps("2", complete...)
	require.Empty(t, readHistory(t, s.Store, "warehouse").Steps)
}

func testListsKeylessProblems(t *testing.T, d dbtest.Driver) {
	s := OpenShop(t, d, nil)
	s.Place("4711", Fine)
	s.AwaitSteps("4711", complete...)
	require.NoError(t, s.Store.(idempotency.FailureLog).SaveFailure(t.Context(), idempotency.FailedEvent{
		SubscriberID: "refund", EventID: "returned", Error: "order 4711 has no payment",
	}))
	event := parked.Event{Name: "invoice", SubscriberID: "invoice", EventID: "billed/4711", Message: message.NewMessage("e", nil)}
	require.NoError(t, s.db.ParkingTable().Park(t.Context(), event, parked.Failure{State: parked.Stuck, Error: "no tax rate"}, parked.Limits{}))

	for _, text := range []string{run(t, s.Store, "event", "4711"), page(t, UI(s.Store), "event=4711")} {
		require.Contains(t, text, "the problems below mention this key")
		require.Contains(t, text, "has no payment")
		require.Contains(t, text, "no tax rate")
	}
}

func testHiddenWithPayloads(t *testing.T, d dbtest.Driver) {
	const order = "kari@example.com"
	s := OpenShop(t, d, nil)
	msg := message.NewMessage("first", []byte(BadZip))
	msg.Metadata.Set("order_id", order)
	require.NoError(t, s.broker.Publish("orders", msg))
	s.AwaitSteps(order, with(emailed, "stuck parked shop.label")...)
	subjects := []string{"first", s.find(order, "stuck parked shop.label").EventID, s.find(order, "finished call shop.email email.send").Call}

	for _, ui := range []http.Handler{operator.Handler(s.Store, nil), operator.WithoutPayloads(UI(s.Store))} {
		right, wrong := page(t, ui, "event="+order), page(t, ui, "event=nobody@example.com")
		require.Contains(t, right, "Ordering keys weren't searched")
		require.Len(t, strings.ReplaceAll(right, "kari", "nobody"), len(wrong), "the page mustn't confirm a guess")

		for _, subject := range subjects {
			require.NotContains(t, page(t, ui, "event="+url.QueryEscape(subject)), "kari")
		}
	}

	require.Empty(t, readHistory(t, s.Store, order, "--no-payloads").Steps)
	for _, subject := range subjects {
		require.Contains(t, run(t, s.Store, "event", subject), order)
		require.NotContains(t, run(t, s.Store, "event", subject, "--no-payloads"), "kari")
		require.NotContains(t, run(t, s.Store, "event", subject, "--no-payloads", "--json"), "kari")
	}
}

// testIsErased executes the manual's statements.
func testIsErased(t *testing.T, d dbtest.Driver) {
	db := d.Open(t)
	for i, key := range []string{"kari@example.com", "ola@example.com"} {
		id := strconv.Itoa(i)
		claimBatch(t, db.Store, id, key, key)
		run(t, db.Store, "forget", "stats", id+"-000")
		require.NoError(t, db.SaveFailure(t.Context(), idempotency.FailedEvent{SubscriberID: "label", EventID: id, OrderingKey: key, Error: "invalid zip"}))
		require.NoError(t, dbtest.ErrorOf(db.BeginCall(t.Context(), idempotency.CallIntent{
			Name: "welcome", Key: id, Request: []byte("1"), Event: idempotency.Key{SubscriberID: "email", EventID: id}, OrderingKey: key,
		})))
		require.Len(t, readHistory(t, db.Store, key).Steps, 4)
	}

	statements := manualtest.Block(t, "sql", "update idempotency_claim set ordering_key")
	if d.Is("SQLite") {
		statements = strings.ReplaceAll(statements, "'kari@example.com'", manualtest.Find(t, "write the key as `([^`]+)`"))
	}
	dbtest.ExecuteAll(t, db.Pool, strings.Split(strings.TrimSuffix(statements, ";\n"), ";\n")...)

	require.Empty(t, readHistory(t, db.Store, "kari@example.com").Steps)
	require.Len(t, readHistory(t, db.Store, "ola@example.com").Steps, 4)
	require.Contains(t, run(t, db.Store, "event", "0-001"), "stats will skip redeliveries")
}

func testEndsWithTheRetention(t *testing.T, d dbtest.Driver) {
	s := OpenShop(t, d, nil)
	s.Place("1", Fine)
	s.Place("2", LostResponse)
	s.AwaitSteps("1", complete...)
	uncertain := []string{"stuck call shop.charge payment.capture", "stuck parked shop.charge payment.capture"}
	s.AwaitSteps("2", with(placed, uncertain...)...)
	name, key, _ := strings.Cut(s.find("1", "finished call shop.email email.send").Call, "/")
	purgeAll := func(olderThan time.Duration) {
		for handler := range strings.FieldsSeq("reserve remind stats charge label email") {
			require.NoError(t, dbtest.ErrorOf(s.Store.Purge(t.Context(), "shop."+handler, olderThan)))
		}
	}

	purgeAll(time.Hour)
	s.AwaitSteps("1", complete...)

	purgeAll(time.Millisecond)
	s.AwaitSteps("1", "waiting delayed reminders")
	s.AwaitSteps("2", with(uncertain, "waiting delayed reminders")...)

	call, err := s.Store.LookupCall(t.Context(), idempotency.CallID{Name: name, Key: key})
	require.NoError(t, err)
	require.JSONEq(t, `"sent"`, string(call.Answer))
	require.Zero(t, call.Event)
	require.Empty(t, call.OrderingKey)
}

// openStore returns a store on which no service runs.
func openStore(t *testing.T, d dbtest.Driver) interface {
	idempotency.Store
	idempotency.BatchStore
	idempotency.FailureLog
	operator.Store
} {
	db := d.Open(t)
	if d == dbtest.PGXPool {
		return db.OpenPgxStore(t, pgtest.Config(t, 4))
	}
	return db.Store
}

// claimBatch commits events in one transaction, with an ordering key for each.
func claimBatch(t *testing.T, store idempotency.BatchStore, prefix string, keys ...string) {
	t.Helper()
	var claims []idempotency.Claim
	for i, key := range keys {
		claims = append(claims, idempotency.Claim{SubscriberID: "stats", EventID: fmt.Sprintf("%s-%03d", prefix, i), Topic: "orders", OrderingKey: key})
	}

	tx, _, err := store.ClaimBatch(t.Context(), claims)
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), nil))
}

func testPages(t *testing.T, d dbtest.Driver) {
	store := openStore(t, d)
	require.NoError(t, store.SaveFailure(t.Context(), idempotency.FailedEvent{
		SubscriberID: "stats", EventID: "oldest", OrderingKey: "busy", Outcome: idempotency.Failed, Error: "invalid zip",
	}))
	want := map[string]int{"oldest": 1}
	for batch, size := range []int{30, 1, 130, 20, 30, 49, 1} {
		awaitNextMillisecond(t)
		claimBatch(t, store, strconv.Itoa(batch), append(slices.Repeat([]string{"busy"}, size), "other", "")...)
		for i := range size {
			want[fmt.Sprintf("%d-%03d", batch, i)] = 1
		}
	}

	got := make(map[string]int)
	var sizes []int
	for flags := []string{}; flags != nil; {
		h := readHistory(t, store, "busy", flags...)
		for _, found := range h.Steps {
			got[found.EventID]++
		}
		sizes = append(sizes, len(h.Steps))

		if flags = nil; h.Earlier != "" {
			flags = []string{"--before", h.Earlier}
			require.Contains(t, page(t, UI(store), "event=busy&before="+h.Earlier), "Latest steps")
		}
		claimBatch(t, store, "new"+strconv.Itoa(len(sizes)), "busy")
	}

	require.Equal(t, want, got)
	require.Equal(t, []int{51, 50, 130, 31}, sizes, "the first page also has the oldest step, since it's stuck")
	require.Contains(t, run(t, store, "event", "busy"), "For earlier steps, run: idempotency event busy --before ")
}

func testAnyKeyWorks(t *testing.T, d dbtest.Driver) {
	store := openStore(t, d)
	long := strings.Repeat("é", 50_000)
	keys := []string{
		"a", "A", "a ", "\x00", "\xff\x00'\"\\", `\xff`, "<script>", "%", "北京", "{schema} $1 ?",
		strings.Repeat("x", 255), strings.Repeat("x", 256), long + "1", long + "2",
	}
	claimBatch(t, store, "batch", keys...)

	for i, key := range keys {
		alone := fmt.Sprint("alone-", i)
		tx, _, err := store.Claim(t.Context(), idempotency.Claim{SubscriberID: "stats", EventID: alone, OrderingKey: key})
		require.NoError(t, err)
		require.NoError(t, tx.Commit(t.Context(), nil))

		var eventIDs []string
		for _, found := range readHistory(t, store, key).Steps {
			eventIDs = append(eventIDs, found.EventID)
		}
		require.ElementsMatch(t, []string{fmt.Sprintf("batch-%03d", i), alone}, eventIDs, "%.20q", key)

		// The link from the event's page has the stored form of a long key.
		link := historyLink.FindStringSubmatch(page(t, UI(store), "event="+alone))
		require.NotNil(t, link, "%.20q", key)
		html := page(t, UI(store), link[1])
		require.Equal(t, 2, strings.Count(html, `<li class="finished"`), "%.20q", key)
	}

	require.Len(t, readHistory(t, store, `\xff\x00'"\`).Steps, 2)
	require.Contains(t, run(t, store, "event", "\t北京\n"), "Ordering key 北京:")
}

var historyLink = regexp.MustCompile(`Ordering key: <a class="id" href="\?([^"]+)"`)

func testFailuresAndSkips(t *testing.T, d dbtest.Driver) {
	store := openStore(t, d)
	for _, eventID := range []string{"skipped", "dismissed", "in a group", "settled"} {
		require.NoError(t, store.SaveFailure(t.Context(), idempotency.FailedEvent{
			SubscriberID: "label", EventID: eventID, OrderingKey: "1", Outcome: idempotency.Failed, Error: "invalid zip",
		}))
	}
	tx, _, err := store.Claim(t.Context(), idempotency.Claim{SubscriberID: "label", EventID: "settled", OrderingKey: "1"})
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), []*message.Message{message.NewMessage("a", nil), message.NewMessage("b", nil)}))
	shop := &Shop{t: t, Store: store}
	settled := []string{"finished processed label", "waiting unpublished label"}

	shop.AwaitSteps("1", with(settled, "stuck failed label", "stuck failed label", "stuck failed label")...)
	require.Contains(t, run(t, store, "event", "1"), "2 returned messages not published yet")

	run(t, store, "skip", "label", "skipped")
	run(t, store, "dismiss", "label", "dismissed")
	run(t, store, "dismiss-group", "label", parked.GroupOf("invalid zip"))
	shop.AwaitSteps("1", with(settled, "finished skipped label", "finished change skip label",
		"finished change dismiss label", "finished change dismiss-group label")...)

	require.Contains(t, readHistory(t, store, "1").Gaps[0], "outbox messages weren't searched", "no service has named its key")
	require.Contains(t, run(t, store, "event", "1"), "the search was incomplete")
}

func testAwaitsOtherHandlers(t *testing.T, d dbtest.Driver) {
	store := openStore(t, d)
	shop := &Shop{t: t, Store: store}
	claim := func(subscriberID, eventID, key string) {
		awaitNextMillisecond(t)
		require.NoError(t, stores.Commit(t.Context(), store, idempotency.Claim{
			SubscriberID: subscriberID, EventID: eventID, Topic: "orders", OrderingKey: key,
		}))
	}
	claim("label", "before email existed", "1")
	claim("email", "by an old instance", "")
	claim("label", "by an old instance", "1")
	shop.AwaitSteps("1", "finished processed label", "finished processed label")

	// The event's ID is its ordering key, as it often is.
	claim("label", "2", "2")
	shop.AwaitSteps("2", "finished processed label", "waiting awaited email")
	require.Regexp(t, `(?s)Ordering key 2:.*label will skip redeliveries`, run(t, store, "event", "2"))

	claim("label", "dismissed", "3")
	require.NoError(t, store.SaveFailure(t.Context(), idempotency.FailedEvent{SubscriberID: "email", EventID: "dismissed", OrderingKey: "3"}))
	run(t, store, "dismiss", "email", "dismissed")
	shop.AwaitSteps("3", "finished processed label", "finished change dismiss email")

	run(t, store, "pause", "email")
	shop.AwaitSteps("2", "finished processed label", "stuck awaited email")
}

// awaitNextMillisecond gives the next claim a time of its own, even on SQLite.
func awaitNextMillisecond(t *testing.T) {
	t.Helper()
	started := time.Now()
	await.True(t, func() bool { return time.Since(started) > time.Millisecond })
}

func testScansLargeOutboxes(t *testing.T, d dbtest.Driver) {
	s := OpenShop(t, d, nil)
	delayed := func(count int, name, key string) []*message.Message {
		msgs := make([]*message.Message, count)
		for i := range msgs {
			msgs[i] = message.NewMessage(fmt.Sprint(name, key, i), nil)
			msgs[i].Metadata.Set(name, key)
			delay.Message(msgs[i], delay.For(time.Hour))
		}
		return msgs
	}
	const escaped = "<a\u2028\"é\\"
	large := delayed(1, "order_id", "1")
	large[0].Payload = make([]byte, 2<<20)

	require.NoError(t, s.outbox.Publish("reminders", slices.Concat(
		large, delayed(1, "customer_id", "1"), delayed(5010, "order_id", "many"), delayed(1, "order_id", "1"), delayed(1, "order_id", escaped),
	)...))

	s.AwaitSteps("1", "waiting delayed reminders", "waiting delayed reminders")
	s.AwaitSteps(escaped, "waiting delayed reminders")

	many := readHistory(t, s.Store, "many")
	require.Len(t, many.Steps, 20)
	require.Equal(t, []string{"Only the first 20 messages in idempotency_outbox_delayed are shown."}, many.Gaps)
}

func testNoKeyWithoutTheOption(t *testing.T, d dbtest.Driver) {
	db := d.Open(t)
	event := parked.Event{Name: "label", SubscriberID: "label", EventID: "e", Key: "record key", Message: message.NewMessage("e", nil)}
	require.NoError(t, db.ParkingTable().Park(t.Context(), event, parked.Failure{State: parked.Stuck, Error: "invalid zip"}, parked.Limits{}))

	require.Empty(t, readHistory(t, db.Store, "record key").Steps)
	require.Regexp(t, `(?s)use WithOrderingKey.*invalid zip`, run(t, db.Store, "event", "record key"))

	run(t, db.Store, "discard-parked", "label", "e")
	for _, table := range []string{"claim", "change"} {
		require.Zero(t, dbtest.SelectInt(t, db.Pool, "select count(ordering_key) from idempotency_"+table), table)
	}
}
