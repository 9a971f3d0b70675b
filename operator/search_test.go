package operator_test

import (
	"html"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"
)

// search returns what the web UI and the CLI find.
func (s *site) search(t *testing.T, text string) []string {
	t.Helper()
	return []string{html.UnescapeString(s.get(t, "?event="+url.QueryEscape(text))), s.run(t, "event", text)}
}

func TestCallListsOnlyItsOwnEvents(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.Exec(t, `insert into idempotency_call (name, key, request, begun_at, holder, held_until)
		select 'pay', key, '1', now() - interval '1 hour', '', now() from unnest(array['Q-1', 'Q-10']) key`)
	for key, event := range map[string]string{"Q-1": "mine", "Q-10": "theirs"} {
		s.stick(t, "parked/"+event, `call "pay/`+key+`": timeout`, "")
		s.fail(t, "failed/"+event, `call "pay/`+key+`": timeout`)
	}

	for _, out := range s.search(t, "pay/Q-1") {
		require.Contains(t, out, "parked/mine")
		require.Contains(t, out, "failed/mine")
		require.NotRegexp(t, "theirs|Q-10", out)
	}
}

func TestSearchFindsPartOfAnIDInTheAuditLog(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "label/O-104")
	s.run(t, "discard-outbox", "idempotency_outbox", "1")
	s.fail(t, "paid/O-104", "timeout")
	s.run(t, "dismiss", "billing", "paid/O-104")
	s.run(t, "skip", "billing", "placed/O-104")

	for _, out := range s.search(t, "O-104") {
		require.Regexp(t, "(?is)placed/O-104.*audit record.*paid/O-104.*label/O-104", out)
		require.NotRegexp(t, "(?is)audit record.*placed/O-104|No matches", out)
	}
	for _, text := range []string{"o-104", "idempotency_outbox"} {
		for _, out := range s.search(t, text) {
			require.Regexp(t, "No matches were found.*case-sensitive", out)
		}
	}
}
