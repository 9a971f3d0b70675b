package operator_test

import (
	"html"
	"testing"

	"github.com/stretchr/testify/require"
)

const label = "shop.create-label"

// newPausedSite has a handler with one event, which was paused ten minutes ago.
func newPausedSite(t *testing.T) *site {
	t.Helper()
	s := newQuietSite(t)
	s.Exec(t, `insert into idempotency_claim values ('`+label+`', '1', now() - interval '9 days', 'orders')`)
	s.storePause(t, label)
	return s
}

func (s *site) storePause(t *testing.T, id string) {
	t.Helper()
	s.Exec(t, `insert into idempotency_claim values ('(paused) `+id+`', 'pause@0', now() - interval '10 minutes', '')`)
}

func TestPauseOfANewHandlerReportsNoStop(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)

	out := s.run(t, "pause", "label")

	require.Regexp(t, "(?s)The pause is stored.*Can't confirm that the pause has taken effect", out)
	require.NotContains(t, out, "has stopped")
}

func TestLongPauseNeedsAPerson(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	require.Regexp(t, "^Nothing here needs you", s.run(t, "status"))

	s.Exec(t, `update idempotency_claim set claimed_at = now() - interval '61 minutes' where event_id = 'pause@0'`)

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

func TestResumeIsRecordedWhenMarkerCleanupFails(t *testing.T) {
	t.Parallel()
	s := newPausedSite(t)
	s.Exec(t, `insert into idempotency_claim values ('(pausing) `+label+`', '1', now() - interval '5 minutes', '')`)
	s.Exec(t, `create function fail_cleanup() returns trigger language plpgsql as $$ begin raise 'cleanup failed'; end $$`)
	s.Exec(t, `create trigger fail_cleanup before delete on idempotency_claim for each row
		when (old.subscriber_id like '(pausing)%') execute function fail_cleanup()`)

	_, err := s.answer(t, "yes\n", "resume", label)

	require.ErrorContains(t, err, "cleanup failed")
	require.NotContains(t, s.run(t, "status"), "has been paused")
	require.Contains(t, s.run(t, "changes", label), "resume")
}
