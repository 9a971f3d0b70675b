package operator_test

import (
	"context"
	"net/http"
	"path"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/shards"
)

const (
	highlightedOutboxes = `class="card open">\s*<h2>Outboxes`
	delayedLookupHint   = "Delayed messages can&#39;t be looked up"
)

func TestWaitingDelayedMessagesNeedNoAttention(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)

	s.Delay(t, 0, "now()")
	require.Regexp(t, `\nidempotency_outbox_delayed +0 delayed messages +-\n`, s.run(t, "status"))
	for _, query := range []string{"?event=reminder/1", "?outbox=idempotency_outbox"} {
		require.NotContains(t, s.get(t, query), delayedLookupHint, query)
	}

	s.Delay(t, 1, "'9998-12-31 23:59:59Z'")
	require.Regexp(t, `1 delayed message +9998-12-31 23:59:59 UTC, in 2.9 million days`, s.run(t, "status"))

	s.Delay(t, 9998, "now() - interval '1 minute'")
	require.Regexp(t, `_delayed +9,999 delayed messages`, s.run(t, "status"))

	s.Delay(t, 2, "now()")
	out := s.run(t, "status")
	require.Contains(t, out, "Nothing here needs you")
	require.Regexp(t, `\nidempotency_outbox +0 messages`, out)
	require.Regexp(t, `at least 10,000 delayed messages .* UTC, \d minutes? ago`, out)
	require.NotContains(t, s.run(t, "event", "order/1"), "idempotency_outbox_delayed")
	require.NotRegexp(t, "overdue|can't be read", out)

	page := s.get(t, "")
	require.Contains(t, page, "_delayed <small>at least 10,000 delayed messages")
	require.NotRegexp(t, highlightedOutboxes, page)
}

func TestOverdueDelayedMessagesNeedAttention(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.Delay(t, 3, "now() - interval '2 hours'")

	for headline, out := range map[string]string{"1 thing needs you": s.run(t, "status"), "1 problem needs attention": s.get(t, "")} {
		require.Contains(t, out, headline)
		require.Contains(t, out, "overdue by 2 hours (row 1)")
		require.Contains(t, out, "outbox.WithDelays")
		require.NotContains(t, out, "discard-outbox")
	}
	require.Contains(t, s.run(t, "event", "order/1"), "an outbox that needs attention: idempotency_outbox.")
	require.Regexp(t, highlightedOutboxes+`(?s).*_delayed <small class="warm">3 delayed`, s.get(t, ""))

	s.BlockOutbox(t, "large")
	require.Contains(t, s.run(t, "status"), "1 thing needs you", "one blocked outbox counts twice")
}

func TestFailedLookupsMentionDelayedMessages(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.Delay(t, 1, "now() + interval '1 day'")

	for _, query := range []string{"?event=reminder/1", "?outbox=idempotency_outbox", "?outbox=idempotency_outbox_delayed"} {
		require.Contains(t, s.get(t, query), delayedLookupHint, query)
	}

	// An unrelated outbox that can't be read hides neither the result nor the hint.
	s.Exec(t, `create table idempotency_broken_outbox as select 'a' as "offset", '' as metadata, now() as created_at`)
	require.Contains(t, s.get(t, "?outbox=idempotency_outbox"), delayedLookupHint)
	s.Exec(t, "drop table idempotency_broken_outbox")

	_, err := s.answer(t, "yes\n", "discard-outbox", "idempotency_outbox_delayed", "1")
	require.ErrorContains(t, err, "run: idempotency discard-outbox idempotency_outbox --topic TOPIC")
	require.Regexp(t, `\nidempotency_outbox_delayed +1 delayed message`, s.run(t, "status"))
}

func TestUnreadableDelayedMessagesMakeTheStatusIncomplete(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.Delay(t, 1, "now()")

	config := s.Pool.Config()
	name := config.ConnConfig.RuntimeParams["search_path"]
	exec := func(statements string) { s.Exec(t, strings.ReplaceAll(statements, "{name}", name)) }
	exec(`create role {name};
		grant usage on schema {name} to {name};
		grant select on all tables in schema {name} to {name};
		revoke select on idempotency_outbox_delayed from {name}`)
	defer exec("drop owned by {name}; drop role {name}")

	config.ConnConfig.RuntimeParams["role"] = name
	var err error
	s.Store, err = postgres.New(t.Context(), pgtest.Open(t, config), postgres.ForOperators())
	require.NoError(t, err)

	out := s.run(t, "status")

	require.Contains(t, out, "This page is incomplete")
	require.Regexp(t, `(?s)idempotency_outbox +0 messages.*idempotency_outbox_delayed +can't be read.*has SELECT`, out)
	require.Regexp(t, highlightedOutboxes+`(?s).*_delayed <small class="warm">can&#39;t be read.*has SELECT`,
		serve(t, operator.Handler(s.Store, anybody), http.MethodGet, ""))

	// A role for monitoring doesn't have to see the payloads.
	exec("grant select (id, due_at) on idempotency_outbox_delayed to {name}")
	require.Contains(t, s.run(t, "status"), "1 delayed message")

	exec("drop table idempotency_outbox_delayed")
	for _, out := range []string{s.run(t, "status"), s.run(t, "status", "--json")} {
		require.NotContains(t, strings.ToLower(strings.ReplaceAll(out, name, "")), "delayed")
	}
}

func TestShardsReportTheirDelayedMessages(t *testing.T) {
	t.Parallel()
	east, west := newQuietSite(t), newQuietSite(t)
	east.Delay(t, 1, "now()")
	east.BlockOutbox(t, "label/1")
	west.Delay(t, 2, "now() - interval '1 hour'")
	store, err := shards.New(map[string]shards.Shard{"east": east.Store, "west": west.Store}, path.Dir)
	require.NoError(t, err)

	tx, err := pgtest.Open(t, east.Pool.Config()).Begin(t.Context())
	require.NoError(t, err)
	defer func() { require.NoError(t, tx.Rollback(t.Context())) }()
	_, err = tx.Exec(t.Context(), "lock table idempotency_outbox_delayed")
	require.NoError(t, err)

	var out strings.Builder
	err = operator.Run(await.Unhurried(t.Context()), store, []string{"status"}, nil, &out)

	require.ErrorContains(t, err, "read the delayed messages in idempotency_outbox_delayed")
	require.Contains(t, out.String(), "At least 2 things need you")
	require.Regexp(t, `east/idempotency_outbox +1 message .* label/1`, out.String())
	require.Regexp(t, `east/idempotency_outbox_delayed +can't be read`, out.String())
	require.Regexp(t, `west/idempotency_outbox_delayed +2 delayed messages .* overdue by 1 hour`, out.String())
}

// Waiting a second for each of the locks would use up all the time that status has for outboxes.
func TestLockedDelayedTablesDoNotHideTheOutbox(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := operatortest.NewStore(t)
		s.BlockOutbox(t, "label/1")
		s.Delay(t, 1, "now()")

		tx, err := s.Pool.Begin(t.Context())
		require.NoError(t, err)
		defer func() { require.NoError(t, tx.Rollback(t.Context())) }()
		for _, name := range []string{"a", "b", "c", "d"} {
			table := "idempotency_" + name + "_outbox"
			s.Exec(t, "create table "+table+" (like idempotency_outbox)")
			s.Exec(t, "create table "+table+"_delayed (like idempotency_outbox_delayed)")
			_, err = tx.Exec(t.Context(), "lock table "+table+"_delayed")
			require.NoError(t, err)
		}

		config := s.Pool.Config()
		config.ConnConfig.Tracer = pgtest.OnLockTimeout(func(context.Context) { <-time.After(time.Second) })
		store, err := postgres.New(t.Context(), pgtest.Open(t, config))
		require.NoError(t, err)

		var out strings.Builder
		err = operator.Run(t.Context(), store, []string{"status"}, nil, &out)

		require.ErrorContains(t, err, "idempotency_d_outbox_delayed")
		require.Regexp(t, `\nidempotency_outbox +1 message .* label/1`, out.String())
	})
}
