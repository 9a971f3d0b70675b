package incidents

import (
	"strings"
	"syscall"

	"github.com/stretchr/testify/require"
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

func discardLargeLabel(s *shop) {
	line := s.log.Await(s.t, "outbox cannot publish")
	advice := strings.Fields(find(s.t, `discard it with: idempotency (discard-outbox \S+ \d+)`, line))
	s.requireStatus("number."+advice[2], "2.1 million bytes")
	require.Contains(s.t, s.run("outbox", "idempotency_outbox"), largeLabel.ID)

	s.run(advice...)

	s.requireEffects(nil, []event{largeLabel})
	s.requireCalm()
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
