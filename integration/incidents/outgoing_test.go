package incidents

import (
	"encoding/json"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

func takeBrokerDown(events int) func(*shop) {
	return func(s *shop) {
		s.get("/broker/down")
		s.send(traffic("changed", events)...)
	}
}

func bringBrokerUp(s *shop) {
	s.requireStatus("idempotency_outbox", "1,000")

	s.get("/broker/up")

	s.requireEffects(nil, nil)
	s.requireCalm()
}

var largeLabel = event{ID: "O-1/large", Zip: []byte(`"10115"`), LabelBytes: 2 << 20}

func sendLargeLabel(s *shop) {
	s.send(largeLabel)
	s.awaitRows("label", s.sent)
	s.send(traffic("changed", 20)...)
}

// correctLargeLabel follows the first advice of status, so all labels arrive in order.
func correctLargeLabel(s *shop) {
	number := refusedNumber(s)
	status := s.requireStatus("number."+number, "2.1 million bytes", "idempotency set-aside idempotency_outbox "+number)
	advice := find(s.t, `(?s)what to do.*?idempotency ([a-z-]+ idempotency_outbox \d+)`, status)
	require.Equal(s.t, "correct-outbox idempotency_outbox "+number, advice)
	require.Contains(s.t, s.run("outbox", "idempotency_outbox"), largeLabel.ID)

	s.run(append(strings.Fields(advice), smallLabel(s))...)

	s.requireEffects(nil, nil)
	s.requireCalm()
}

func setLargeLabelAside(s *shop) {
	sendLargeLabel(s)

	out := s.run("set-aside", "idempotency_outbox", refusedNumber(s))

	require.Contains(s.t, out, "Later messages will overtake")
	s.requireEffects(nil, []event{largeLabel})
}

func resendLargeLabel(s *shop) {
	status := s.requireStatus("(?i)set.aside", "MaxMessageBytes", `idempotency resend idempotency_outbox_aside \d+`)
	advice := find(s.t, `idempotency (resend \S+ \d+)`, status)

	var listed struct {
		SetAside []struct{ UUID, EventID, Error string }
	}
	require.NoError(s.t, json.Unmarshal([]byte(s.run("status", "--json")), &listed))
	require.Len(s.t, listed.SetAside, 1)
	aside := listed.SetAside[0]
	require.Contains(s.t, aside.Error, "MaxMessageBytes")
	s.requireEvent(aside.EventID, "idempotency_outbox_aside", "MaxMessageBytes")

	s.run(append(strings.Fields(advice), smallLabel(s))...)

	s.requirePublished(append(without(s.sent, []event{largeLabel}), largeLabel))
	published := s.published()
	resent := published[len(published)-1]
	require.Equal(s.t, aside.UUID, resent.UUID)
	require.Equal(s.t, aside.EventID, resent.Metadata.Get(idempotency.EventIDMetadata))
	s.requireCalm()
}

// refusedNumber waits until the service logs a refused message, and returns that message's number.
func refusedNumber(s *shop) string {
	return find(s.t, `number=(\d+)`, s.log.Await(s.t, "outbox cannot publish"))
}

// smallLabel returns the path of a file with the corrected payload of [largeLabel].
func smallLabel(s *shop) string {
	return filepath.Join(s.dir, s.writeFile("label.txt", largeLabel.ID))
}

// abandonDelayedMessage rolls back to a release without WithDelays, and lets a message become overdue.
func abandonDelayedMessage(s *shop) {
	reminder := newEvent(1, "reminder")
	reminder.IsDelayed = true
	s.send(reminder)
	s.awaitCount("idempotency_outbox_delayed", 1)

	s.restart(syscall.SIGTERM, good)
	s.exec("update idempotency_outbox_delayed set due_at = now() - interval '6 minutes'")
}

func holdReturnedMessage(s *shop) {
	s.restart(syscall.SIGTERM, returning)
	s.get("/broker/down")
	s.send(newEvent(1, "changed"))
}
