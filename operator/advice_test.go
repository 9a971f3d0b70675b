package operator_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
)

const (
	since     = "--since=2020-03-01T09:30:00.000Z"
	undoAgain = "undo any that it has made since then before you run this command again"
)

func TestRefusalsAdviseNoHarm(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	s.stick(t, "placed", "no rate", "old")
	s.enforcePause(t, "billing.capture")
	s.storePause(t, "hostile")

	for line, want := range map[string]string{
		"forget " + label + " " + since:    "first undo what the handler wrote for each.*" + undoAgain,
		"forget shipping " + since:         `run "idempotency pause shipping".*` + undoAgain,
		"forget hostile " + since:          "may still be processing events.*idempotency pause hostile.*--service-stopped.*" + undoAgain,
		"forget billing.capture " + since:  "has parked events.*restore them first.*resume.*resolve each parked event.*idempotency parked ID",
		"forget shipping order/1 " + since: "(?s)wrong number of arguments for forget --since.*forget SUBSCRIBER ID",
		"forget shipping order/1":          "you didn't type yes$",
		"discard-parked billing placed":    "you didn't type yes$",
		"resume " + label:                  "you didn't type yes$",
		"resume other":                     "check the IDs",
		"retry-all shipping":               "there's nothing to retry",
		"dismiss billing placed":           "when its retry succeeds",
		"correct billing placed -":         "pass a file instead",
		"correct --yes billing placed -":   "is empty",
	} {
		_, err := s.answer(t, "", strings.Fields(line)...)
		require.Error(t, err, line)
		require.Regexp(t, want, err.Error(), line)
		require.NotRegexp(t, "--yes|discard", err.Error(), line)
	}
}

func TestAdviceNamesItsCondition(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "large")
	require.NoError(t, s.park(t.Context(), "refused", parked.Failure{State: parked.Stuck, IsAside: true}))
	require.ErrorIs(t, s.park(t.Context(), "next", parked.Failure{State: parked.Stuck}), parked.ErrFull)
	s.Exec(t, "update idempotency_parked_name set served_at = 0")

	require.Regexp(t, "(?s)unless it was stopped on purpose.*If one ordering key has a flood of events that nobody needs.*"+
		"If the message itself is wrong, correct it.*keeps the order.*If that has to wait, set aside.*overtake it", s.run(t, "status"))
	require.Contains(t, s.run(t, "parked", "refused"), "Discard it only if its work has been done")
	require.Contains(t, s.run(t, "discard-parked", "billing", "refused"), "even in a replay")
	// An empty name is listed only while a subscriber serves it.
	require.NoError(t, s.table().Maintain(t.Context(), "billing"))
	require.NotContains(t, s.run(t, "status"), "parking was full")
	require.Contains(t, s.run(t, "forget", "shipping", "order/1"), "To have it delivered, replay it, resend it")
}

func TestForgetSinceReportsNoDeletionAfterAResume(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	person := slowPerson{strings.NewReader("yes\n"), func() { s.run(t, "resume", label) }}
	var out strings.Builder

	err := operator.Run(await.Unhurried(t.Context()), s.Store, []string{"forget", label, since}, person, &out)

	require.ErrorContains(t, err, undoAgain)
	require.NotContains(t, out.String(), "Deleted:")
}

func TestForgetSinceCautionsIfItFindsNoEvent(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.Exec(t, "insert into idempotency_claim values ('shipper', '1', '1999-01-01', 'orders')")
	s.enforcePause(t, "shipper")

	out, _ := s.answer(t, "", "forget", "shipper", since)

	require.Contains(t, out, "check the subscriber ID and the time")
}

func TestDiscardingOneOfSeveralEventsEndsTheFullWarning(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.stick(t, "first", "no rate", "")
	s.stick(t, "second", "no rate", "")
	require.ErrorIs(t, s.park(t.Context(), "third", parked.Failure{State: parked.Stuck}), parked.ErrFull)
	require.Contains(t, s.run(t, "status"), "parking was full")

	s.run(t, "discard-parked", "billing", "first")

	require.NotContains(t, s.run(t, "status"), "parking was full")
}
