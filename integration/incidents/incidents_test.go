// Package incidents takes one service through its bad days, and repairs it as the manual says.
package incidents

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/parking"
)

func TestMain(m *testing.M) {
	if name := os.Getenv(nameVariable); name != "" {
		if os.Getenv(atOnceVariable) != "" {
			serveChain(name)
		} else {
			serve(name)
		}
		return
	}
	m.Run()
}

func TestIncidents(t *testing.T) {
	t.Parallel()
	command := buildTools(t)
	// The process reports a hang after a minute of its own clock. So the hang begins first, and the other incidents fill that minute.
	t.Run("EventHangs", func(t *testing.T) {
		s := newShop(t, command, hanging)
		sendCulprit(s)
		t.Parallel()
		eventHangs(s)
	})
	var running sync.WaitGroup
	for name, incident := range map[string]func(*shop){
		"BrokerIsDown":                 brokerIsDown,
		"MessageIsTooLarge":            messageIsTooLarge,
		"BadDeploy":                    badDeploy,
		"MalformedEventsAreTolerated":  malformedEventsAreTolerated,
		"MalformedEventsAreCorrected":  malformedEventsAreCorrected,
		"MalformedEventsAreDiscarded":  malformedEventsAreDiscarded,
		"EventKillsTheProcess":         eventKillsTheProcess,
		"BackupIsRestored":             backupIsRestored,
		"ConsumerCannotReachItsBroker": consumerCannotReachItsBroker,
		"LockHoldsEveryMessage":        lockHoldsEveryMessage,
		"GrantIsRevoked":               grantIsRevoked,
		"DeploymentReadsTheWrongTopic": deploymentReadsTheWrongTopic,
		"ProcessIsFrozen":              processIsFrozen,
		"HandlerIsRenamed":             handlerIsRenamed,
		"SchemaIsAdded":                schemaIsAdded,
		"TablesAreDropped":             tablesAreDropped,
		"HealthyDay":                   healthyDay,
	} {
		// The incidents mostly wait, so they run at once, whatever -parallel says.
		running.Go(func() { t.Run(name, func(t *testing.T) { incident(newShop(t, command, good)) }) })
	}
	running.Wait()
}

func brokerIsDown(s *shop) {
	s.get("/broker/down")
	s.send(traffic("changed", 1000)...)

	noticeOutbox(s, 1000)
	s.requireStatus("needs you|problem needs attention", "idempotency_outbox", "1,000")

	s.get("/broker/up")
	s.requireEffects(nil, nil)
	s.requireCalm()
}

func messageIsTooLarge(s *shop) {
	large := newEvent(1, "large")
	large.LabelBytes = 2 << 20
	s.send(large)
	s.awaitRows("label", s.sent)
	s.send(traffic("changed", 20)...)

	advice := strings.Fields(find(s.t, `discard it with: idempotency (discard-outbox \S+ \d+)`, noticeOutbox(s, 21)))
	s.requireStatus("needs you|problem needs attention", "number."+advice[2], "2.1 million bytes")
	require.Contains(s.t, s.run("outbox", "idempotency_outbox"), large.ID)

	s.run(advice...)
	s.requireEffects(nil, []event{large})
	s.requireCalm()
}

// noticeOutbox lets the messages wait for 6 minutes, and returns the log line that the alert names.
func noticeOutbox(s *shop, messages float64) string {
	s.pass(6, sums{"outbox_messages": messages})
	s.requireAlerts(1, "IdempotencyOutboxStuck")
	s.exec("update idempotency_outbox set created_at = created_at - interval '6 minutes'")
	return s.log.Await(s.t, "outbox cannot publish")
}

func badDeploy(s *shop) {
	s.restart(syscall.SIGTERM, broken)
	s.send(traffic("changed", 12)...)

	s.pass(5, sums{"parked_events": 2 * 12})
	s.requireAlerts(1, "IdempotencyParkedMany")
	s.requireStatus(`"label_v2" does not exist`, `"history_v2" does not exist`)

	s.restart(syscall.SIGTERM, good)
	s.requireEffects(nil, nil)
	s.requireCalm()
}

func malformedEventsAreTolerated(s *shop) {
	malformed, _ := noticeMalformed(s, 13)

	s.restart(syscall.SIGTERM, tolerant)
	s.runBlock("correct.md", "retry-all")

	requireRepaired(s, malformed, nil)
}

func malformedEventsAreCorrected(s *shop) {
	malformed, _ := noticeMalformed(s, 13)

	s.runBlock("correct.md", "jq")

	requireRepaired(s, malformed, nil)
	requireCopy(s, filepath.Join(s.dir, "originals.json"), slices.Concat(malformed, behindMalformed()))
	s.requireEvent(malformed[0].ID, "corrected .* for "+labels)
}

func malformedEventsAreDiscarded(s *shop) {
	malformed, group := noticeMalformed(s, 50)

	token := find(s.t, `token +(\S+)`, s.run("group", labels, group))
	s.runBlock("operate.md", "discard-group", "GROUP="+group, "TOKEN="+token)

	requireRepaired(s, malformed, malformed)
	requireCopy(s, filepath.Join(s.dir, "copy.json"), malformed)
	id := malformed[49].ID
	s.requireEvent(id, "discarded .* for "+labels+".*"+s.positions[id]+`\)`)
}

// behindMalformed returns valid events of the first three orders.
func behindMalformed() (valid []event) {
	for i := range 30 {
		valid = append(valid, newEvent(1+i%3, fmt.Sprint("changed", i)))
	}
	return valid
}

// noticeMalformed sends 50 events that only the batch handler can process. The last of the orders gets all that are left.
func noticeMalformed(s *shop, orders int) (malformed []event, group string) {
	for i := 1; i <= 50; i++ {
		e := newEvent(min(i, orders), fmt.Sprint("moved", i))
		e.Zip, e.IsPaid = []byte("10115"), i%5 == 0
		malformed = append(malformed, e)
	}
	s.send(slices.Concat(malformed, behindMalformed())...)
	s.awaitRows("history", s.sent)

	s.pass(5, sums{`waits_for="person"`: float64(orders), `waits_for="key"`: float64(80 - orders)})
	s.requireAlerts(1, "IdempotencyParkedStuck", "IdempotencyParkedMany")
	return malformed, find(s.t, `\d events +\S+ +(\S+)`, s.requireStatus("need you|problems need attention", fmt.Sprint(orders, " events"), "cannot unmarshal number"))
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

func eventKillsTheProcess(s *shop) {
	s.hasCrashed = true
	s.restart(syscall.SIGTERM, crashing)
	e := sendCulprit(s)
	await.Receive(s.t, s.ended)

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

func eventHangs(s *shop) {
	s.log.Await(s.t, "messages wait for", "event_id="+culprit, "subscriber="+labels)
	await.True(s.t, func() bool { return strings.Contains(s.get("/metrics"), "oldest_waiting") })
	s.pass(6, sums{"outbox_messages": 0})
	s.requireAlerts(1, "IdempotencyWaiting")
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
func sendCulprit(s *shop) event {
	e := newEvent(104, "placed")
	e.IsPaid = true
	others := traffic("changed", 20)
	s.send(append(without(others, paid(others)), e, newEvent(104, "packed"), newEvent(104, "shipped"))...)
	return e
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

func healthyDay(s *shop) {
	morning := traffic("morning", 50)
	s.send(slices.Concat(morning, morning, traffic("noon", 10))...)
	s.requireEffects(nil, nil)
	s.pass(8*60, idle)

	s.providerStatus.Store(http.StatusConflict)
	s.send(traffic("refused", 1)...)
	s.pass(10, sums{`waits_for="retry"`: 1})
	s.providerStatus.Store(http.StatusOK)
	s.requireEffects(nil, nil)
	s.pass(7*60, idle)

	s.providerStatus.Store(http.StatusTooManyRequests)
	s.send(paid(traffic("evening", 140))...)
	s.pass(4, sums{"parked_events": 20})
	s.providerStatus.Store(http.StatusOK)
	s.requireEffects(nil, nil)
	s.pass(8*60, idle)

	s.requireAlerts(s.minutes())
	s.requireNothingOpen()
}
