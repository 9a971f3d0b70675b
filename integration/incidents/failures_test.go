package incidents

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/wait"
	"github.com/watermill-idempotency/idempotency/parking"
)

// deploy replaces the release, and sends it some events.
func deploy(r release, events int) func(*shop) {
	return func(s *shop) {
		s.restart(syscall.SIGTERM, r)
		s.send(traffic("changed", events)...)
	}
}

func rollBack(s *shop) {
	s.restart(syscall.SIGTERM, good)
	s.requireEffects(nil, nil)
	s.requireCalm()
}

// singleOrders returns unpaid events that each have their own ordering key.
func singleOrders(name string, n int) []event {
	events := make([]event, n)
	for i := range events {
		events[i] = newEvent(1000+i, name)
	}
	return events
}

// rejectOrdersFromAbroad fails half of the orders, and one more that any release would decline.
func rejectOrdersFromAbroad(s *shop) {
	s.restart(syscall.SIGTERM, rejecting)
	orders := singleOrders("placed", 60)
	for i := range orders {
		orders[i].IsAbroad, orders[i].IsPaid = i%2 == 0, i%7 == 0
	}
	orders[1].IsDeclined = true
	s.send(orders...)
	s.awaitCount("idempotency_change where action = 'final-failure'", 31)
	s.pass(1, sums{`outcome="failed"`: 31})
}

func reprocessOrdersFromAbroad(s *shop) {
	s.requireStatus("31 events failed permanently in "+labels, "422 Unprocessable Entity")
	suggestion := find(s.t, `(idempotency changes .*)`, s.run("status"))
	require.Contains(s.t, must(s.shell(suggestion, "")), "31 still failed")

	s.restart(syscall.SIGTERM, good)
	recoverFromFlood(s, time.Now().Add(-time.Hour).UTC().Format("2006-01-02T15:04:05.000Z"))

	// These are the rows of a run without the bad release.
	declined := slices.DeleteFunc(slices.Clone(s.sent), func(e event) bool { return !e.IsDeclined })
	s.requireEffects(declined, nil)
	s.awaitRows("failure", declined)
	require.Regexp(s.t, "^Nothing here needs you\n", s.run("status"))
	s.pass(65, idle)
	s.requireAlerts(1)
}

func declineSomeOrders(s *shop) {
	orders := singleOrders("placed", 300)
	for i := range orders {
		orders[i].IsDeclined = i%50 == 0
	}
	s.send(orders...)
	s.awaitCount("idempotency_change where action = 'final-failure'", 6)
	s.awaitCount("label", len(s.sent)-6)
	s.awaitCount("history", len(s.sent))
}

func forgetMigration(s *shop) {
	s.restart(syscall.SIGTERM, broken)
	s.send(slices.Concat(singleOrders("placed", 6), singleOrders("packed", 6))...)
}

func rollBackBrokenRelease(s *shop) {
	s.requireStatus(`"label_v2" does not exist`, `"history_v2" does not exist`, "Many events are failing in "+labels)
	rollBack(s)
}

// refuse has the provider respond with a status to the payments of that many orders.
func refuse(status int32, orders int) func(*shop) {
	return func(s *shop) {
		s.providerStatus.Store(status)
		events := singleOrders("refused", orders)
		for i := range events {
			events[i].IsPaid = true
		}
		s.send(events...)
	}
}

func acceptPayments(s *shop) {
	s.providerStatus.Store(http.StatusOK)
	s.requireEffects(nil, nil)
	s.requireCalm()
}

func abandonParkedEvent(s *shop) {
	refuse(http.StatusConflict, 1)(s)
	s.awaitCount("idempotency_parked", 1)
	s.restart(syscall.SIGTERM, renamed)
	s.send(newEvent(1, "changed"))
	s.exec("update idempotency_parked_name set served_at = 0 where name = '" + labels + "'")
}

func losePaymentResponse(s *shop) {
	refuse(http.StatusBadGateway, 1)(s)
	s.awaitCount("idempotency_parked", 1)
	// The metric leaves out recent calls.
	s.exec("update idempotency_call set begun_at = begun_at - interval '6 minutes', held_until = now()")
}

func settlePayment(s *shop) {
	s.providerStatus.Store(http.StatusOK)
	s.run("not-executed", capture.Name, s.sent[len(s.sent)-1].ID)
	s.run("retry-all", labels)
	acceptPayments(s)
}

func reuseID(s *shop) {
	other := s.sent[1]
	other.Zip = []byte(`"20095"`)
	s.send(other)
}

func failFirstAttempts(s *shop) {
	events := singleOrders("placed", 20)
	for i := range events {
		events[i].IsFlaky = true
	}
	s.send(events...)
	s.requireEffects(nil, nil)
}

// keepReturning lets the first half-hour pass, during which the event goes back and forth.
func keepReturning(s *shop) {
	refuse(http.StatusTooManyRequests, 1)(s)
	s.pass(30, sums{`outcome="returned"`: present, "oldest_waiting": 0})
	s.scrapes[len(s.scrapes)-1].isGradual = true
}

func sendMalformed(s *shop) {
	e := newEvent(1, "moved")
	e.Zip = []byte("10115")
	s.send(e)
}

// behindMalformed returns valid events of the first three orders.
func behindMalformed() (valid []event) {
	for i := range 30 {
		valid = append(valid, newEvent(1+i%3, fmt.Sprint("changed", i)))
	}
	return valid
}

// sendManyMalformed sends 50 events that only the batch handler can process. The last of the orders gets all that are left.
func sendManyMalformed(orders int) func(*shop) {
	return func(s *shop) {
		var malformed []event
		for i := 1; i <= 50; i++ {
			e := newEvent(min(i, orders), fmt.Sprint("moved", i))
			e.Zip, e.IsPaid = []byte("10115"), i%5 == 0
			malformed = append(malformed, e)
		}
		s.send(slices.Concat(malformed, behindMalformed())...)
		s.awaitRows("history", s.sent)
	}
}

func (s *shop) sentMalformed() []event {
	return slices.DeleteFunc(slices.Clone(s.sent), func(e event) bool { return !strings.Contains(e.ID, "moved") })
}

func tolerateMalformed(s *shop) {
	s.restart(syscall.SIGTERM, tolerant)
	s.runBlock("idempotency retry-all " + labels)

	requireRepaired(s, s.sentMalformed(), nil)
}

func correctMalformed(s *shop) {
	malformed := s.sentMalformed()

	s.runBlock("is_malformed=")

	requireRepaired(s, malformed, nil)
	requireCopy(s, filepath.Join(s.dir, "originals.json"), slices.Concat(malformed, behindMalformed()))
	s.requireEvent(malformed[0].ID, "corrected .* for "+labels)
}

func discardMalformed(s *shop) {
	malformed := s.sentMalformed()
	group := find(s.t, `\d events +\S+ +(\S+)`, s.requireStatus("50 events", "cannot unmarshal number"))

	token := find(s.t, `token +(\S+)`, s.run("group", labels, group))
	s.runBlock("idempotency discard-group --yes", "GROUP="+group, "TOKEN="+token)

	requireRepaired(s, malformed, malformed)
	requireCopy(s, filepath.Join(s.dir, "copy.json"), malformed)
	id := malformed[49].ID
	s.requireEvent(id, "discarded .* for "+labels+".*"+s.positions[id]+`\)`)
}

// requireRepaired also sends the originals again, which must be duplicates.
func requireRepaired(s *shop, malformed, discarded []event) {
	s.requireEffects(discarded, nil)
	s.send(slices.Concat(malformed, traffic("later", 10))...)
	s.requireEffects(discarded, nil)
	s.requireCalm()
}

func requireCopy(s *shop, file string, want []event) {
	var entries []struct {
		Parked struct{ Content parking.Content }
	}
	require.NoError(s.t, json.Unmarshal(must(os.ReadFile(file)), &entries))
	got := make([]event, len(entries))
	for i, entry := range entries {
		require.NoError(s.t, json.Unmarshal(entry.Parked.Content.Payload, &got[i]))
	}
	require.ElementsMatch(s.t, want, got)
}

func crash(s *shop) {
	s.hasCrashed = true
	s.restart(syscall.SIGTERM, crashing)
	sendCulprit(s)
	await.Receive(s.t, s.ended)
	s.isSilent = true
	s.pass(6, nil)
}

func skipCrashingEvent(s *shop) {
	s.isSilent = false
	e := paidCulprit

	s.start(crashing)
	await.Receive(s.t, s.ended)
	// Several events run at once, so the lines may name innocent ones.
	require.NotEmpty(s.t, s.log.Suspects())
	s.start(crashing, wait.OneByOneVariable+"=1")
	await.Receive(s.t, s.ended)
	suspects := s.log.Suspects()
	last := suspects[len(suspects)-1]

	s.run("skip", find(s.t, `subscriber=(\S+)`, last), find(s.t, `event_id=(\S+)`, last))
	s.start(crashing)
	requireSkipped(s, e)

	s.restart(syscall.SIGTERM, good)
	s.run("forget", labels, culprit)
	s.send(e, e)
	// The events of its order have overtaken the skipped one.
	late := append(without(s.sent, []event{e}), e)
	s.awaitRows("label", late)
	s.requirePublished(late)
	s.requireCalm()
	s.awaitRows("history", s.sent)
	s.awaitRows("payment", paid(s.sent))
}

func skipHangingEvent(s *shop) {
	s.log.Await(s.t, "messages wait for", "event_id="+culprit, "subscriber="+labels)
	s.requireEvent(culprit, "(?s)may not have finished processing it.*"+labels)

	skip := s.command.Process(s.t, "skip", "--yes", labels, culprit)
	out, ended := s.follow(skip)
	out.Await(s.t, "restart its instance now")
	s.restart(syscall.SIGKILL, hanging)
	await.Receive(s.t, ended)

	require.True(s.t, skip.ProcessState.Success())
	requireSkipped(s, event{ID: culprit})
	s.requireCalm()
}

// sendCulprit sends the culprit among innocent events. Only the culprit is paid, because a crash would make other payments uncertain.
func sendCulprit(s *shop) {
	others := traffic("changed", 20)
	s.send(append(without(others, paid(others)), paidCulprit, newEvent(104, "packed"), newEvent(104, "shipped"))...)
}

func requireSkipped(s *shop, e event) {
	others := without(s.sent, []event{e})
	s.awaitRows("label", others)
	s.requirePublished(others)
	s.awaitRows("history", s.sent)
	// The handler has made the payment before its trouble, and a skip cannot undo that.
	s.awaitRows("payment", paid(s.sent))
	s.requireEvent(culprit, "skipped .* for "+labels)
}
