package operator_test

import (
	"html"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/operator"
)

const asideMessage = "?outbox=idempotency_outbox_aside&number=1"

// refuse saves a forwarder's first failure to publish a message.
func (s *site) refuse(t *testing.T, number, errorText string) {
	t.Helper()
	s.Exec(t, "delete from idempotency_change where action = 'outbox-failure'")
	_, err := s.Pool.Exec(t.Context(), `insert into idempotency_change (event_id, id, subscriber_id, changed_at, changed_by, action, position)
		select 'idempotency: outbox idempotency_outbox', 'A', '', now(),
			json_build_object('number', "offset", 'stamp', `+outboxes.PostgreSQLStamp+`), 'outbox-failure', $1
		from idempotency_outbox where "offset" = `+number, errorText)
	require.NoError(t, err)
}

func TestResentMessageIsFollowed(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "labels")
	s.Exec(t, `select setval(pg_get_serial_sequence('idempotency_outbox', 'offset'), 2)`)
	s.run(t, "set-aside", "idempotency_outbox", "1")
	s.Exec(t, `insert into idempotency_outbox values (2, '', timezone('UTC', now()), '{"destination_topic":"a","uuid":"b"}', '{}', pg_current_xact_id())`)
	const resend = "?do=resend&of=idempotency_outbox_aside&id=1"
	requireEverywhere := func(want string) {
		t.Helper()
		for _, query := range []string{firstMessage, asideMessage, "?event=labels"} {
			require.Regexp(t, want, html.UnescapeString(s.get(t, query)), query)
		}
		require.Regexp(t, want, s.run(t, "outbox", "idempotency_outbox", "1"))
		require.Regexp(t, want, s.run(t, "event", "labels"))
	}

	_, result := s.post(t, resend, s.look(t, resend))
	require.Regexp(t, `(?s)data-refresh="2".*is waiting in idempotency_outbox as number 3`, result)
	requireEverywhere("is waiting in idempotency_outbox as number 3")

	s.refuse(t, "2", "failover")
	require.Contains(t, s.run(t, "status"), "Nothing here needs you")

	s.refuse(t, "3", "still no queue")
	requireEverywhere("(?s)the broker hasn't accepted it.*number 3.*still no queue")
	require.Regexp(t, "(?s)1 problem needs attention.*still no queue", s.get(t, ""))
	require.Regexp(t, "(?s)1 thing needs you.*still no queue", s.run(t, "status"))
	require.NotContains(t, serve(t, operator.Handler(s.Store, nil), http.MethodGet, asideMessage), "still no queue")

	s.run(t, "set-aside", "idempotency_outbox", "3")
	requireEverywhere("Someone changed it again")

	require.Contains(t, s.run(t, "resend", "idempotency_outbox_aside", "3"), "idempotency outbox idempotency_outbox_aside 3")
	requireEverywhere("is waiting in idempotency_outbox as number 4")

	s.Exec(t, `delete from idempotency_outbox where "offset" = 4`)
	requireEverywhere("has since been published")

	s.Exec(t, `insert into idempotency_outbox select i, '', created_at, payload, metadata, transaction_id
		from idempotency_outbox, generate_series(5, 500) i`)
	require.Contains(t, s.get(t, asideMessage), "may still be waiting")
}

func TestSettingAsideDoesNotPromiseToStopAHungPublisher(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "labels")
	s.refuse(t, "1", outboxes.HungText)

	prompt, _ := s.answer(t, "no\n", "set-aside", "idempotency_outbox", "1")
	for _, text := range []string{prompt, s.get(t, setAside), s.get(t, correctMessage)} {
		require.Contains(t, text, "It may go out as it is when the broker recovers")
	}

	_, result := s.post(t, setAside, s.look(t, setAside))

	notice, _, _ := strings.Cut(result, "<h1>")
	require.Contains(t, notice, "Unless an instance was already sending it")
	messagePage := s.get(t, link(t, notice, "?number="))
	for _, text := range []string{result, messagePage, s.run(t, "outbox", "idempotency_outbox_aside", "1")} {
		require.Contains(t, text, "check whether it has arrived before you resend it")
	}
}

func TestSecondBlockedMessageIsListedAndKeepsItsAge(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "labels")
	s.Exec(t, "insert into idempotency_outbox select 2, '', created_at, payload, metadata, transaction_id from idempotency_outbox")

	// Message 3 has been published since it failed.
	s.Exec(t, `update idempotency_change set changed_by = changed_by::jsonb || '{"others": [2, 3]}' where action = 'outbox-failure'`)
	const others = "Other ordering keys are blocked too"
	require.Regexp(t, others+`, including those of <a [^>]+>message 2</a>\.`, s.get(t, ""))
	require.Contains(t, s.run(t, "status"), "also failing message 2")

	s.run(t, "discard-outbox", "idempotency_outbox", "1")
	s.refuse(t, "2", "no queue")
	s.Exec(t, `update idempotency_change set changed_by = changed_by::jsonb || jsonb_build_object('since', now() - interval '10 seconds')
		where action = 'outbox-failure'`)

	overview := s.get(t, "")
	require.Regexp(t, `Message 2</a> was stored 1 hour ago.\s+Its failure was first reported`, overview)
	require.NotContains(t, overview, others)
	require.Regexp(t, "stored .*, 1 hour ago", s.run(t, "status"))
}

func TestPartialSearchSaysThatAMessageWasDiscarded(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "label-4711")
	s.run(t, "set-aside", "idempotency_outbox", "1")
	s.run(t, "discard-outbox", "idempotency_outbox_aside", "1")

	for _, text := range []string{s.get(t, "?event=4711"), s.run(t, "event", "4711")} {
		require.Contains(t, text, "discarded the message from the outbox")
	}
}

func TestVisitorIsNotAskedToRepairAMessage(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.BlockOutbox(t, "labels")

	overview := serve(t, operator.Handler(s.Store, nil), http.MethodGet, "")

	require.Contains(t, overview, "Message 1</a>")
	require.NotContains(t, overview, "Repair the message")
}
