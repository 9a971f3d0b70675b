package operator_test

import (
	"html"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator"
)

const label = "shop.create-label"

// newPausedSite has a handler with one event, which was paused ten minutes ago.
func newPausedSite(t *testing.T) *site {
	t.Helper()
	s := newQuietSite(t)
	s.Exec(t, `insert into idempotency_claim values ('`+label+`', '1', now() - interval '9 days', 'orders')`)
	s.storePause(t, label)
	s.enforcePause(t, label)
	return s
}

func (s *site) storePause(t *testing.T, id string) {
	t.Helper()
	s.Exec(t, `insert into idempotency_claim values ('(paused) `+id+`', 'pause@0', now() - interval '10 minutes', '')`)
}

func (s *site) enforcePause(t *testing.T, id string) {
	t.Helper()
	s.run(t, "pause", id)
	s.Exec(t, `delete from idempotency_change where action = 'pause'`)
}

func TestPauseOfANewHandlerReportsNoStop(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)

	out := s.run(t, "pause", "label")

	require.Regexp(t, "(?s)The pause is stored.*has no processed events under it", out)
	require.NotContains(t, out, "has stopped")
}

func TestLongPauseNeedsAPerson(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	require.Regexp(t, "^Nothing here needs you", s.run(t, "status"))

	s.Exec(t, `update idempotency_claim set claimed_at = now() - interval '61 minutes' where event_id = 'pause@0'`)
	s.enforcePause(t, label)

	require.Regexp(t, "(?s)^1 thing needs you.*ask the person who paused it", s.run(t, "status"))
}

func TestResumeShowsWhoPaused(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	const query = "?do=pause&of=" + label
	s.post(t, query, s.look(t, query))
	s.Exec(t, `update idempotency_change set changed_by = 'bob', changed_at = now() - interval '1 day'`)
	s.post(t, query, s.look(t, query))
	s.run(t, "forget", label, since)

	out := s.run(t, "resume", label)

	require.Regexp(t, `(?s)paused since .* ann ran pause .* ran forget-since .*Type yes`, out)
	require.NotContains(t, out, "bob ran", "that was an earlier pause")
	require.Contains(t, s.run(t, "resume", "billing"), "This handler isn't paused")
}

func TestRetryDuringAPauseSaysThatItWaits(t *testing.T) {
	t.Parallel()
	const waits = "the retry won't start until you resume it"
	s := newPausedSite(t)
	s.stick(t, "placed", "no rate", "old")
	require.NotContains(t, s.run(t, "retry", "billing", "placed"), waits)

	s.storePause(t, "billing.capture")
	require.Contains(t, s.run(t, "retry", "billing", "placed"), "the retry may not start")
	s.enforcePause(t, "billing.capture")

	require.Contains(t, s.run(t, "retry", "billing", "placed"), waits)
	require.Contains(t, s.run(t, "retry-all", "billing"), waits)
	out, err := s.answer(t, "new", "correct", "--yes", "billing", "placed", "-")
	require.NoError(t, err)
	require.Contains(t, out, waits)
	_, body := s.post(t, "?do=retry-all&of=billing", nil)
	require.Contains(t, html.UnescapeString(body), waits)
	require.NotContains(t, body, `data-refresh="2"`)
	require.NotContains(t, s.run(t, "forget", label, "1"), waits)
}

func TestUnfinishedReplayBlocksResume(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	s.storePause(t, "billing")
	s.Exec(t, `insert into idempotency_claim values ('(replaying) `+label+`', 'pause@0', now(), '')`)
	const advice = `run "replay ` + label + `" in your service's own binary to continue the replay, or add --put-back`

	for _, args := range [][]string{{"resume", "--yes", label}, {"forget", "--yes", label, since}} {
		_, err := s.answer(t, "", args...)
		require.ErrorContains(t, err, advice)
	}
	_, body := s.post(t, "?do=resume&of="+label, nil)
	require.Contains(t, html.UnescapeString(body), advice)

	require.Contains(t, s.run(t, "resume", "billing"), "Caution: the replay of "+label+" is unfinished")
	require.Contains(t, s.run(t, "status"), label+" has been paused")
}

func TestPauseWarnsOfCallsInProgress(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	s.Exec(t, `insert into idempotency_call values ('refund', 'O-1', '1', null, now(), 1, '', now() - interval '1 second')`)
	require.NotContains(t, s.run(t, "pause", label), "Caution")

	s.Exec(t, `insert into idempotency_call values ('capture', 'O-2', '1', null, now(), 1, 'a', now() + interval '1 hour')`)

	require.Contains(t, s.run(t, "pause", label), "Caution: calls to capture are still in progress")
}

func TestMemStoreEnforcesAPause(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := idempotencytest.NewMemStore()
		run := func(args ...string) (string, error) {
			var out strings.Builder
			err := operator.Run(t.Context(), operator.WithLogger(store, watermill.NopLogger{}), append(args, "--yes"), nil, &out)
			return out.String(), err
		}
		commit := func(subscriberID, eventID string) error {
			return stores.Commit(t.Context(), store, idempotency.Claim{SubscriberID: subscriberID, EventID: eventID})
		}
		open, _, err := store.Claim(t.Context(), idempotency.Claim{SubscriberID: label, EventID: "1"})
		require.NoError(t, err)

		_, err = run("pause", label)
		require.ErrorContains(t, err, "still open")

		time.AfterFunc(time.Second, func() { _ = open.Commit(t.Context(), nil) })
		out, err := run("pause", label)
		require.NoError(t, err)
		require.Contains(t, out, "The handler has stopped")

		require.ErrorIs(t, commit(label, "2"), pause.ErrRefused)
		require.NoError(t, commit(label, "1"), "a duplicate is still recognized")
		require.NoError(t, commit("billing", "2"))
		for _, args := range [][]string{{"skip", label, "3"}, {"resume", label}} {
			_, err = run(args...)
			require.NoError(t, err)
		}
		require.NoError(t, commit(label, "2"))
	})
}
