package operator_test

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
)

// newReplayingSite has a replay that paused two handlers two hours ago, and has just run an event.
func newReplayingSite(t *testing.T) *site {
	t.Helper()
	s := newQuietSite(t)
	s.storePause(t, label)
	s.storePause(t, "billing.capture")
	s.Exec(t, `insert into idempotency_claim values ('(replaying) `+label+`', 'pause@0', now(), ''), ('`+label+`', '2', now(), 'orders');
		update idempotency_claim set claimed_at = now() - interval '2 hours' where event_id = 'pause@0'`)
	return s
}

func TestStatusShowsAnUnfinishedReplay(t *testing.T) {
	t.Parallel()
	s := newReplayingSite(t)

	text := s.run(t, "status")
	var status struct {
		Problems []struct{ Kind, Name string }
		Replays  []struct{ SubscriberID string }
	}
	require.NoError(t, json.Unmarshal([]byte(s.run(t, "status", "--json")), &status))

	require.Regexp(t, "(?s)^1 thing needs you.*"+label+" has an unfinished replay.*rows may be incomplete.*still running"+
		".*SERVICE replay "+label+"\n +SERVICE replay "+label+" --put-back\n.*billing.capture has been paused", text)
	require.NotRegexp(t, "ask the person|ignoring the pause", text)
	require.Equal(t, []struct{ Kind, Name string }{{"replay", label}}, status.Problems)
	require.Equal(t, []struct{ SubscriberID string }{{label}}, status.Replays)
}

func TestNoPageOffersToResumeDuringAReplay(t *testing.T) {
	t.Parallel()
	s := newReplayingSite(t)
	s.stick(t, "placed", "no rate", "old")
	queries := []string{"", "?changes=" + label, "?changes=billing.capture", "?event=placed", "?parked=1"}

	for _, query := range queries {
		page := s.get(t, query)
		require.Contains(t, page, "SERVICE replay "+label+" --put-back", query)
		require.NotRegexp(t, "do=resume|ask the person|ignoring the pause", page, query)
	}

	s.Exec(t, `delete from idempotency_claim where subscriber_id like '(replaying)%'`)

	for _, query := range queries {
		page := s.get(t, query)
		require.Contains(t, page, "do=resume", query)
		require.NotContains(t, page, "Unfinished replay", query)
	}
}

func TestReplayMarkerIsNeitherAHandlerNorAnEvent(t *testing.T) {
	t.Parallel()
	s := newReplayingSite(t)

	for _, args := range [][]string{{"status"}, {"status", "--json"}, {"event", "pause@0"}, {"event", "pause"}} {
		require.NotContains(t, s.run(t, args...), "(replaying)", args)
	}
	require.NotContains(t, s.get(t, ""), "(replaying)")
}

func TestAuditLogDescribesReplays(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.Exec(t, `insert into idempotency_change select '', action, '`+label+`', now(), 'bob', action, 'replay 3'
		from unnest(array['replay', 'replay-finished', 'replay-put-back']) action`)

	page := s.get(t, "?changes="+label)

	for _, phrase := range []string{"started a replay", "finished a replay", "abandoned a replay and put back the old rows"} {
		require.Regexp(t, "bob "+phrase+" for "+label+` at .* \(replay 3\)\.`, page)
	}
	require.Regexp(t, "bob +replay-put-back +- +replay 3", s.run(t, "changes", label))
}
