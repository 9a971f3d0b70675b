package operator_test

import (
	"html"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// withBlockedOutbox runs a test in simulated time, on a store whose only problem is a message that
// was stored two minutes ago.
func withBlockedOutbox(t *testing.T, topic string, test func(t *testing.T, s *site)) {
	t.Helper()
	pgtest.Simulate(t, func(t *testing.T) {
		s := &site{Site: operatortest.NewStore(t)}
		s.Exec(t, "delete from idempotency_produced_message; delete from idempotency_call")
		s.BlockOutbox(t, topic)
		s.Exec(t, "update idempotency_outbox set created_at = '"+time.Now().UTC().Add(-2*time.Minute).Format(time.DateTime)+"'")
		test(t, s)
	})
}

func TestOutboxAdviceFitsTheCause(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ change, want, unwanted string }{
		"rejected": {
			"select 1",
			"topic labels.*no queue for labels.*minutes ago.*missing queue.*broker outage.*" +
				"correct-outbox idempotency_outbox 1 FILE.*set-aside idempotency_outbox 1.*set-aside idempotency_outbox --topic labels",
			"calls Start",
		},
		"changed error": {
			`update idempotency_change set position = 'too large' || position,
				changed_by = changed_by::jsonb || jsonb_build_object('earlier_bytes', octet_length(position))`,
			"too large.*[Bb]efore that.*no queue for labels",
			"calls Start",
		},
		"hidden cause": {
			`update idempotency_change set position = 'circuit breaker is open' || position,
				changed_by = changed_by::jsonb || jsonb_build_object('earlier_bytes', octet_length(position))`,
			"no queue for labels.*(last error|After that).*circuit breaker is open",
			"efore that",
		},
		"hung": {
			`update idempotency_change set changed_by = changed_by::jsonb || '{"hung": true}'`,
			"hasn't responded.*topic labels.*reachable", "set-aside idempotency_outbox",
		},
		"not forwarded": {"delete from idempotency_change", "no instance has reported.*calls Start.*idempotency_change", "set-aside idempotency_outbox"},
		"stopped after an error": {
			"update idempotency_change set changed_at = now() - interval '61 seconds'",
			"no instance has reported.*no queue for labels.*calls Start", "set-aside idempotency_outbox",
		},
		"number reused":  {"update idempotency_outbox set uuid = 'another'", "is gone.*Check again", "no queue"},
		"damaged record": {"update idempotency_change set changed_by = 'x'", "hasn't resumed publishing", "no queue"},
		"not migrated":   {"drop table idempotency_change", "couldn't be looked up.*outbox cannot", "no instance has"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withBlockedOutbox(t, "labels", func(t *testing.T, s *site) {
				s.Exec(t, test.change)

				page := serve(t, operator.Handler(s.Store, anybody), http.MethodGet, "")

				for headline, text := range map[string]string{
					"1 thing needs you":         s.run(t, "status"),
					"1 problem needs attention": html.UnescapeString(page),
				} {
					require.Regexp(t, "(?s)"+headline+".*"+test.want, text)
					require.NotContains(t, text, test.unwanted)
					require.NotContains(t, text, "payload labels")
				}
			})
		})
	}
}

func TestBriefOutboxFailureNeedsNoAttention(t *testing.T) {
	t.Parallel()
	withBlockedOutbox(t, "labels", func(t *testing.T, s *site) {
		s.Exec(t, "update idempotency_outbox set created_at = created_at + interval '90 seconds'")

		require.Contains(t, s.run(t, "status"), "Nothing here needs you")
	})
}

// A message leaves while the status command watches, after the first one has failed just once.
func TestOnlyOldMessagesShowThatAnOutboxMoves(t *testing.T) {
	t.Parallel()
	for storedAt, want := range map[string]string{
		"created_at":                        "(?s)^Nothing here needs you.*there is a backlog",
		"created_at - interval '1 hour'":    "(?s)^1 thing needs you.*there is a backlog",
		"created_at + interval '2 minutes'": "(?s)^1 thing needs you.*isn't accepting",
	} {
		withBlockedOutbox(t, "labels", func(t *testing.T, s *site) {
			s.Exec(t, "update idempotency_change set changed_by = changed_by::jsonb - 'since'")
			s.Exec(t, "insert into idempotency_outbox select 2, '', "+storedAt+", payload, metadata, transaction_id from idempotency_outbox")
			time.AfterFunc(1100*time.Millisecond, func() { s.Exec(t, `delete from idempotency_outbox where "offset" = 2`) })

			require.Regexp(t, want, s.run(t, "status"))
		})
	}
}

func TestOutboxErrorIsShownAsText(t *testing.T) {
	t.Parallel()
	withBlockedOutbox(t, "<img src=x>$(id)\x1b[2J\u202e\nNothing here", func(t *testing.T, s *site) {
		status := s.run(t, "status")
		page := serve(t, operator.Handler(s.Store, anybody), http.MethodGet, "")

		for _, text := range []string{status, s.run(t, "status", "--json"), page} {
			require.Contains(t, text, "no queue for ")
			require.False(t, strings.ContainsAny(text, "\x1b\u202e"), text)
		}
		require.NotContains(t, page, "<img src")
		require.NotContains(t, status, "\nNothing here")
	})
}

func TestOutboxCommandsCanBePasted(t *testing.T) {
	t.Parallel()
	withBlockedOutbox(t, "-it's $HOME", func(t *testing.T, s *site) {
		const setTopicAside = `idempotency set-aside idempotency_outbox '--topic=-it'\''s $HOME'`

		prompt, err := s.answer(t, "no\n", "discard-outbox", "idempotency_outbox", "1")

		require.Error(t, err)
		require.Contains(t, prompt, "first run: idempotency outbox idempotency_outbox 1 --json\n")
		require.Contains(t, s.run(t, "outbox", "idempotency_outbox", "1", "--json"), `"Payload"`)
		require.Contains(t, s.run(t, "status"), setTopicAside)
		require.Contains(t, html.UnescapeString(serve(t, operator.Handler(s.Store, nil), http.MethodGet, "")), setTopicAside)
	})
}

func TestBlockedMessageHasOneNameOnThePage(t *testing.T) {
	t.Parallel()
	withBlockedOutbox(t, "labels", func(t *testing.T, s *site) {
		page := serve(t, operator.Handler(s.Store, nil), http.MethodGet, "")

		require.Regexp(t, `(?s)Message 1</a> was stored.*First in line: <a [^>]*>message 1</a>.*, with (UUID|event ID) `, page)
	})
}

func TestChangesListsDiscardsButNotOutboxErrors(t *testing.T) {
	t.Parallel()
	withBlockedOutbox(t, "labels", func(t *testing.T, s *site) {
		require.Equal(t, "[]\n", s.run(t, "changes", "--json", ""))

		s.run(t, "discard-outbox", "--yes", "idempotency_outbox", "--topic", "labels")

		changes := s.run(t, "changes", "")
		require.Contains(t, changes, "number 1, for topic labels")
		require.NotContains(t, changes, "no queue")
	})
}

func TestWatchingAnOutboxTakesNoTimeFromASearch(t *testing.T) {
	t.Parallel()
	withBlockedOutbox(t, "labels", func(t *testing.T, s *site) {
		s.Exec(t, "delete from idempotency_change")
		pool := rewritetest.Open(t, stdlib.GetConnector(*s.Pool.Config().ConnConfig))
		store, err := sqlstore.New(t.Context(), pool.DB, sqlstore.PostgreSQL())
		require.NoError(t, err)
		defer func() { require.NoError(t, store.DB().Close()) }()
		var scannedAt time.Time
		pool.On(`textsend\(event_id`, func(scan string) string {
			scannedAt = time.Now()
			return scan
		})
		startedAt := time.Now()

		page := serve(t, operator.Handler(store, nil), http.MethodGet, "?event=rder")

		require.Equal(t, startedAt, scannedAt, "the scan must come before the two-second watch")
		require.Contains(t, page, "an outbox that needs attention")
	})
}

func TestSearchReportsOnAnOutboxOnlyIfTheEventBlocksIt(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "labels")
	s.stick(t, "parked/1", "no rate", "")
	const hint = "may be waiting in an outbox that needs attention: idempotency_outbox."

	for id, want := range map[string]struct{ hasHint, hasReport bool }{
		"order/1":  {hasHint: true},
		"der/1":    {hasHint: true},
		"unknown":  {hasHint: true},
		"parked/1": {},
		"labels":   {hasReport: true},
	} {
		for _, out := range []string{s.run(t, "event", id), s.get(t, "?event="+id)} {
			require.Equal(t, want.hasHint, strings.Contains(out, hint), out)
			require.Equal(t, want.hasReport, strings.Contains(out, "set-aside idempotency_outbox"), out)
		}
	}
}
