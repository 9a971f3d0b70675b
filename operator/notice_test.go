package operator_test

import (
	"html"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// The parking name, billing, differs from the subscriber ID that the audit log has.
func TestRetryNoticeCountsFinalFailures(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	failForGood := func(id string) {
		key := idempotency.Key{SubscriberID: "billing.capture", EventID: id}
		require.NoError(t, s.Store.SaveFailure(t.Context(), idempotency.FailedEvent{Key: key, Outcome: idempotency.Processed, Error: "no card"}))
	}
	failForGood("earlier")
	for _, id := range []string{"a", "b", "c"} {
		s.stick(t, id, "no card", "")
	}

	result := s.submit(t, "?do=retry-all&of=billing", "")
	taken := s.take(t)
	for _, id := range []string{"a", "b"} {
		failForGood(id)
		_, err := s.table().Finish(t.Context(), taken[id], 0)
		require.NoError(t, err)
	}
	require.Contains(t, s.get(t, result), "1 to go, 2 failed")

	require.NoError(t, s.table().Reschedule(t.Context(), taken["c"], parked.Failure{State: parked.Stuck, Error: "no card"}))
	require.Contains(t, s.get(t, result), "1 parked event failed in this handler, and 2 events failed permanently")

	s.run(t, "discard-parked", "billing", "c")
	require.Contains(t, s.get(t, result), "Since it started, 2 events failed permanently")

	s.Exec(t, "delete from idempotency_change where action = 'final-failure'")
	require.NotContains(t, s.get(t, result), "no failures", "the discarded event had failed")
}

func TestRetrySaysThatNoInstanceIsRunning(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.stick(t, "a", "no card", "")
	const hint = "No instance is running this handler, so the retry"
	s.Exec(t, `update idempotency_parked_name set served_at = 1`)

	results := []string{s.submit(t, "?do=retry&of=billing&id=1", ""), s.submit(t, "?do=retry-all&of=billing", "")}

	require.Contains(t, s.run(t, "retry", "billing", "a"), hint)
	for _, result := range results {
		body := s.get(t, result)
		require.Contains(t, body, hint)
		require.Contains(t, body, `data-refresh="15"`, "the notice has to end when an instance starts")
	}

	s.Exec(t, `update idempotency_parked_name set served_at = 1e17`)
	require.NotContains(t, s.get(t, results[0])+s.get(t, results[1])+s.run(t, "retry", "billing", "a"), hint)
}

func TestRetryNoticeFollowsTheNextEvent(t *testing.T) {
	t.Parallel()
	for query, order := range map[string][2]string{
		"?do=run-first&of=billing&id=2": {"paid", "placed"},
		"?do=retry&of=billing&id=1":     {"placed", "paid"},
	} {
		s := newQuietSite(t)
		s.parkInLine(t, "placed", "no rate")
		s.parkInLine(t, "paid", "")
		first, next := order[0], order[1]
		result := s.submit(t, query, s.look(t, query).Get("seen"))

		leased := s.take(t)[first]
		s.Exec(t, "insert into idempotency_claim values ('billing.capture', '"+first+"', now(), 'orders')")
		_, err := s.table().Finish(t.Context(), leased, 0)
		require.NoError(t, err)
		require.Regexp(t, `(?s)data-refresh="2".*The retry succeeded.*`+next+", hasn&#39;t finished yet", s.get(t, result))

		leased = s.take(t)[next]
		require.NoError(t, s.table().Reschedule(t.Context(), leased, parked.Failure{State: parked.Stuck, Error: "no zip", Attempts: leased.Attempts + 1}))
		require.Contains(t, s.get(t, result), next+", then failed and is still parked: no zip")
	}
}

func TestGroupLinksCoverOnlyTheListedEvents(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	for _, id := range []string{"a", "b"} {
		s.stick(t, id, "no card", "")
		s.fail(t, id, "timeout")
	}
	discard := link(t, s.get(t, ""), "?do=discard-group")
	dismiss := link(t, s.get(t, "?of=billing&group="+parked.GroupOf("timeout")), "?do=dismiss-group")
	s.stick(t, "late", "no card", "")
	s.fail(t, "late", "timeout")

	for _, step := range [][2]string{{dismiss, "Dismissed 2 events."}, {discard, "Discarded 2 events."}} {
		query, notice := step[0], step[1]
		question := s.get(t, query)
		require.Contains(t, question, "<dd>2 events")
		require.Contains(t, question, "This leaves out 1 event that failed after")

		_, body := s.post(t, query, s.look(t, query))
		require.Contains(t, body, notice)

		code, body := request(t, http.MethodGet, s.URL+query, nil)
		require.Equal(t, http.StatusConflict, code)
		require.Contains(t, body, "the events that you saw before")
	}
	require.Equal(t, []string{"late"}, s.parkedIDs(t))
}

func TestHandlerThatNeverSucceededCanBePaused(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.Exec(t, "delete from idempotency_claim")
	s.stick(t, "a", "no card", "")
	s.fail(t, "b", "timeout")

	overview := s.get(t, "")

	require.Contains(t, overview, "Pause a handler")
	for _, id := range []string{"billing", "billing.capture"} {
		require.Contains(t, overview, `href="?changes=`+id+`"`)
		require.NotContains(t, html.UnescapeString(s.get(t, link(t, s.get(t, "?changes="+id), "?do=pause"))), "mistyped")
	}
}
