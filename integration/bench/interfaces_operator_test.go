package bench

import (
	"errors"
	"fmt"
	"html"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
)

// These are the usual sizes of the fixtures.
const (
	claimsPerHandler = 2000
	allClaims        = scrapedHandlers * claimsPerHandler

	// The parked events have three parts of this size: one ordering key, one error group, and the rest.
	parkedPerPart = 100
	allParked     = 3 * parkedPerPart

	// A handler's log of failed events has room for just under ten times this number.
	failedEvents = 99

	auditRecords  = 2000
	recentRecords = 20
	finalFailures = 200
	callRecords   = 2000

	messagesPerTopic = 500
	retiredMessages  = 2500
)

// operatorJobs share a database, and no service runs. Those that only read come first, and each
// repair has its own target. A job's size is what it prints or changes, or else what it searches.
var operatorJobs = []job{
	{"metrics/scrape", allClaims, everything, scrape, prints(fmt.Sprint(scrapedHandlers, " handlers"))},

	{"web/overview", allClaims, everything, visit(""), prints("no rate for customer")},
	{"web/event", allClaims, everything, visit("event={claimed}"), prints("Process again")},
	{"web/search-match", allClaims, everything, visit("event={claimed-part}"), prints("{claimed}")},
	{"web/search-no-match", allClaims, everything, visit("event=no-such-text"), prints("No matches were found")},
	{"web/parked", allParked, withParked, visit("parked={parked-number}"), prints("Wool gloves")},
	{"web/parked-group", parkedPerPart, withParked, visit("of=shipping&group={parked-group}"), prints("no rate for customer")},
	{"web/failed-group", failedEvents, withFailed, visit("of=mailing&group={failed-group}"), prints("mailbox")},
	{"web/changes", auditRecords, withAudit, visit("changes=shipping"), prints("{changed}")},

	{"cli/status", allClaims, everything, cli("status"), prints("no rate for customer")},
	{"cli/status-json", allClaims, everything, cli("status --json"), prints("no rate for customer")},
	{"cli/event", allClaims, everything, cli("event {claimed}"), prints(shipping)},
	{"cli/event-json", allClaims, everything, cli("event {claimed} --json"), prints(`"processed"`)},
	{"cli/call", callRecords, withCalls, cli("event payment.capture/{uncertain} --json"), prints("cents")},
	{"cli/parked", allParked, withParked, cli("parked {parked}"), prints("Wool gloves")},
	{"cli/group-json", parkedPerPart, withParked, cli("group shipping {parked-group} --json"), printsEach(`"Payload"`)},
	{"cli/export", allParked, withParked, cli("export shipping"), printsEach(`"Payload"`)},
	{"cli/changes-since", auditRecords, withAudit, cli("changes shipping --since {hour-ago}"), prints("{changed}")},
	{"cli/final-failures", finalFailures, withFinalFailures, cli("changes refunds --since {hour-ago} --final-failures --json"), printsEach(`"failed"`)},
	{"cli/outbox", retiredMessages, withOutbox, cli("outbox idempotency_outbox"), prints("Wool gloves")},

	{"web/discard-parked", allParked, withParked, submit("do=discard-parked&of=shipping&id={spare-number}"), changesBy("idempotency_parked", -1)},
	{"cli/retry", allParked, withParked, cli("retry shipping {retried} --yes"), changesBy(stuckEvents, -1)},
	{"cli/discard-key", parkedPerPart, withParked, cli("discard-key shipping {busy-key} --yes"), removes("idempotency_parked")},
	{"cli/retry-all", allParked, withParked, cli("retry-all shipping --yes"), leavesEmpty(stuckEvents)},
	{"cli/discard-group", parkedPerPart, withParked, cli("discard-group shipping {parked-group} --yes"), removes("idempotency_parked")},
	{"cli/dismiss-group", failedEvents, withFailed, cli("dismiss-group mailing {failed-group} --yes"), removes("idempotency_failure")},
	{"cli/skip", allClaims, withClaims, cli("skip shipping poison --yes"), changesBy("idempotency_claim", 1)},
	{"cli/not-executed", callRecords, withCalls, cli("not-executed payment.capture {uncertain} --yes"), changesBy("idempotency_call", -1)},
	{"cli/purge-calls", callRecords, withCalls, cli("purge-calls payment.capture --older-than 90d --yes"), purgesOldCalls},
	{"cli/forget-final-failures", finalFailures, withFinalFailures, cli("forget refunds --since {hour-ago} --final-failures --yes"), removes("idempotency_claim")},
	{"cli/correct-outbox", messagesPerTopic, withOutbox, cli("correct-outbox idempotency_outbox --topic lables --to labels --yes"), adds("idempotency_change")},
	{"cli/set-aside", messagesPerTopic, withOutbox, cli("set-aside idempotency_outbox --topic invoices --yes"), adds("idempotency_outbox_aside")},
	{"cli/resend", messagesPerTopic, steps(withOutbox, cli("set-aside idempotency_outbox --topic receipts --yes")), cli("resend idempotency_outbox_aside --topic receipts --yes"), adds("idempotency_outbox")},
	{"cli/discard-outbox", retiredMessages, withOutbox, cli("discard-outbox idempotency_outbox --topic retired --yes"), removes("idempotency_outbox")},

	// This command first watches the paused handler for five seconds.
	{"cli/forget-since", claimsPerHandler, steps(withClaims, pauseHandler), cli("forget handler-0 --since {month-ago} --yes"), removes("idempotency_claim")},
}

// purgesOldCalls allows for unfinished events, which can move the cutoff back by a few weeks.
func purgesOldCalls(t *trial, work func()) {
	work()

	count := func(condition string) int {
		return t.db.number(t.B, "select count(*) from idempotency_call where "+condition)
	}
	require.Zero(t, count("begun_at < "+t.ago(180*day)))
	require.Positive(t, count("answer is not null"))
}

const stuckEvents = "idempotency_parked where state = 'stuck'"

// Each fixture is added to the database when the first job needs it.
var (
	withClaims        = fixture("claims", fillClaims)
	withParked        = fixture("parked", fillParked)
	withFailed        = fixture("failed", fillFailed)
	withOutbox        = fixture("outbox", fillOutbox)
	withAudit         = fixture("audit", fillAudit)
	withCalls         = fixture("calls", fillCalls)
	withFinalFailures = fixture("final failures", fillFinalFailures)

	everything = steps(withParked, withClaims, withFailed, withAudit, withCalls, withOutbox)
)

func fixture(name string, fill step) step {
	return func(t *trial) {
		if t.filled[name] {
			return
		}
		fill(t)
		t.filled[name] = true
	}
}

// fillClaims gives ten handlers two weeks of claims.
func fillClaims(t *trial) {
	n := claimsPerHandler * t.scale
	rows := t.claimRows(shipping, n-1, 14*day, 0)
	for i := range scrapedHandlers - 1 {
		rows = append(rows, t.claimRows(handlerName(i), n, 14*day, 0)...)
	}

	id := t.newID()
	t.insert(claimColumns, append(rows, t.claimRow(shipping, id, 7*day)))
	t.targets["claimed"] = id
	t.targets["claimed-part"] = id[9:23]
	t.targets["month-ago"] = time.Now().Add(-30 * day).Format(time.RFC3339)
}

func pauseHandler(t *trial) {
	t.insert(claimColumns, []string{t.claimRow(pause.Prefix+handlerName(0), pause.EventID, time.Hour)})
}

// fillParked lets a handler park the events, since their rows refer to each other.
func fillParked(t *trial) {
	// The uneven ordering keys are all below busyKey.
	const busyKey, spareKey, retriedKey, firstGroupKey = 10_000, 10_001, 10_002, 10_003

	n := parkedPerPart * t.scale
	t.events = t.newEvents(3 * n)
	for i := range n {
		t.events[i].key = busyKey
		t.events[n+i].key = firstGroupKey + i
	}
	t.events[2*n].key = spareKey
	t.events[2*n+1].key = retriedKey

	t.targets["busy-key"] = t.events[0].id
	t.targets["parked"] = t.events[n+n/2].id
	t.targets["spare"] = t.events[2*n].id
	t.targets["retried"] = t.events[2*n+1].id

	fail := func(_ *trial, msg *message.Message) error {
		if key, _ := strconv.Atoi(customerOf(msg)); key < firstGroupKey {
			return idempotency.Permanent(errors.New("the address of customer " + customerOf(msg) + " is invalid"))
		}
		return idempotency.Permanent(errors.New("no rate for customer " + customerOf(msg)))
	}
	steps(serving(consumer(fail)), send, stopService)(t)
	t.analyze("idempotency_parked")

	// The web UI's links have an event's number rather than its ID.
	table, err := parking.TableOf(t.db.store)
	require.NoError(t, err)
	find := func(target string) parking.Event {
		found, err := table.List(t.Context(), parking.Query{EventID: t.targets[target]})
		require.NoError(t, err)
		require.Len(t, found, 1)
		return found[0]
	}
	t.targets["spare-number"] = fmt.Sprint(find("spare").ID)
	t.targets["parked-number"] = fmt.Sprint(find("parked").ID)
	t.targets["parked-group"] = find("parked").Group
}

func fillFailed(t *trial) {
	const format = "the mailbox of customer %d is full"

	for _, e := range t.newEvents(failedEvents * t.scale) {
		require.NoError(t, t.db.store.(idempotency.FailureLog).SaveFailure(t.Context(), idempotency.FailedEvent{
			SubscriberID: "mailing", EventID: e.id,
			Topic:   "orders",
			Outcome: idempotency.Failed,
			Error:   fmt.Sprintf(format, e.key),
		}))
	}
	t.analyze("idempotency_failure")
	t.targets["failed-group"] = parked.GroupOf(fmt.Sprintf(format, 0))
}

const auditColumns = "idempotency_change (event_id, id, subscriber_id, changed_at, changed_by, action, position)"

func (t *trial) auditRow(subscriberID, eventID, action string, age time.Duration) string {
	return fmt.Sprintf("'%s', '%.26s', '%s', %s, 'ann', '%s', 'orders/0@%d'",
		eventID, t.newID(), subscriberID, t.ago(age), action, t.random.Int32())
}

// fillAudit adds a few records from the last hour to a long log.
func fillAudit(t *trial) {
	var rows []string
	for i := range auditRecords * t.scale {
		age := day + time.Duration(t.random.Int64N(int64(13*day)))
		if i < recentRecords {
			age = time.Duration(i) * time.Minute
		}

		id := t.newID()
		rows = append(rows, t.auditRow(shipping, id, "discard-parked", age))
		if i == 0 {
			t.targets["changed"] = id
		}
	}
	t.insert(auditColumns, rows)
	t.targets["hour-ago"] = time.Now().Add(-time.Hour).Format(time.RFC3339)
}

// fillFinalFailures adds what OnFinalFailure leaves behind: a claim, and then an audit record.
func fillFinalFailures(t *trial) {
	var claims, records []string
	for _, e := range t.newEvents(finalFailures * t.scale) {
		age := time.Duration(t.random.Int64N(int64(10 * time.Minute)))
		claims = append(claims, t.claimRow("refunds", e.id, age+time.Second))
		records = append(records, t.auditRow("refunds", e.id, audit.FinalFailure, age))
	}
	t.insert(claimColumns, claims)
	t.insert(auditColumns, records)
	t.targets["hour-ago"] = time.Now().Add(-time.Hour).Format(time.RFC3339)
}

// fillCalls adds a year of answered calls, and one uncertain call.
func fillCalls(t *trial) {
	// The second column's name depends on the dialect, so the values follow the order of the columns.
	row := func(key, answer string, age time.Duration) string {
		return fmt.Sprintf(`'payment.capture', '%s', '{"cents":%d}', %s, %s, 1, '', %[4]s`,
			key, t.random.IntN(100_000), answer, t.ago(age))
	}

	t.targets["uncertain"] = t.newID()
	rows := []string{row(t.targets["uncertain"], "null", time.Hour)}

	n := callRecords*t.scale - 1
	for i := range n {
		age := 365 * day / time.Duration(n) * time.Duration(n-i)
		rows = append(rows, row(t.newID(), `'{"receipt":"`+t.newID()+`"}'`, age))
	}
	t.insert("idempotency_call", rows)
}

// fillOutbox mixes the messages of the topics that the jobs repair, and delays another topic's.
func fillOutbox(t *trial) {
	const rounds = 10

	t.openPublisher(outbox.WithDelays())

	// The overview watches an outbox for two seconds once its first message is a minute old, which
	// would depend on how long the earlier jobs took.
	t.publishInTx(t.Context(), "labels", t.newEvents(1))
	t.db.exec(t.B, "update idempotency_outbox set created_at = "+t.ago(-day))

	n := messagesPerTopic * t.scale / rounds
	for range rounds {
		for _, topic := range []string{"lables", "invoices", "receipts"} {
			t.publishInTx(t.Context(), topic, t.newEvents(n))
		}
		t.publishInTx(t.Context(), "retired", t.newEvents(retiredMessages*t.scale/rounds))
		t.publishInTx(delay.WithContext(t.Context(), delay.For(day)), "reminders", t.newEvents(n))
	}
	t.analyze("idempotency_outbox")
	t.analyze("idempotency_outbox_delayed")
}

// expand replaces each {name} with the ID that a fixture has chosen.
func (t *trial) expand(text string) string {
	for name, id := range t.targets {
		text = strings.ReplaceAll(text, "{"+name+"}", id)
	}
	return text
}

// createOutput returns a file, because a buffer would count as the job's memory.
func (t *trial) createOutput() *os.File {
	t.outputPath = filepath.Join(t.TempDir(), "output")
	file, err := os.Create(t.outputPath)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, file.Close()) })
	return file
}

func (t *trial) output() string {
	output, err := os.ReadFile(t.outputPath)
	require.NoError(t, err)
	return string(output)
}

func prints(text string) check {
	return func(t *trial, work func()) {
		work()
		require.Positive(t, strings.Count(t.output(), t.expand(text)), "the output lacks %q", text)
	}
}

// printsEach checks that the output has a text once for each item of the job.
func printsEach(text string) check {
	return func(t *trial, work func()) {
		work()
		require.Equal(t, t.size, strings.Count(t.output(), text), text)
	}
}

func scrape(t *trial) {
	fmt.Fprintln(t.createOutput(), len(scrapeClaims(t.B, t.db.store)), "handlers")
}

func cli(line string) step {
	return func(t *trial) {
		args := strings.Fields(t.expand(line))
		require.NoError(t, operator.Run(t.Context(), t.db.store, args, strings.NewReader(""), t.createOutput()))
	}
}

func visit(query string) step {
	return func(t *trial) { t.request(http.MethodGet, query, nil, http.StatusOK) }
}

// submit opens the page that asks for confirmation, and confirms.
func submit(query string) step {
	return func(t *trial) {
		visit(query)(t)
		_, seen, _ := strings.Cut(t.output(), `name="seen" value="`)
		seen, _, _ = strings.Cut(seen, `"`)
		t.request(http.MethodPost, query, url.Values{"seen": {html.UnescapeString(seen)}}, http.StatusSeeOther)
	}
}

func (t *trial) request(method, query string, form url.Values, wantStatus int) {
	r := httptest.NewRequestWithContext(t.Context(), method, "/?"+t.expand(query), strings.NewReader(form.Encode()))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	response := httptest.NewRecorder()

	operator.Handler(t.db.store, func(*http.Request) (string, bool) { return "ann", true }).ServeHTTP(response, r)

	require.Equal(t, wantStatus, response.Code)
	_, err := response.Body.WriteTo(t.createOutput())
	require.NoError(t, err)
}
