package repairtest

import (
	"cmp"
	"context"
	"database/sql"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// erasure executes the statements of the manual.
func erasure(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	require.NoError(t, outbox.Migrate(t.Context(), s.Pool, outbox.WithDelays()))
	box, err := outbox.New(t.Context(), s.Pool, outbox.WithDelays())
	require.NoError(t, err)
	if !d.Is("SQLite") {
		s.park("corrected", "nobody")
		require.NoError(t, s.correct("label", "corrected", "kari@example.com"))
	}
	calls := 0
	welcome := idempotency.Call[string, int]{Name: "welcome", Do: func(context.Context, string, string) (int, error) { calls++; return calls, nil }}
	greet := func(address string) error {
		return s.Subscribe(t, func(ctx context.Context, _ *sql.DB) error {
			mail := message.NewMessageWithContext(ctx, "1", []byte(address))
			// SQLite cannot decode the payload.
			if d.Is("SQLite") {
				mail.Metadata.Set("to", address)
			}
			reminder := mail.CopyWithContext()
			reminder.UUID = "2"
			delay.Message(reminder, delay.For(time.Hour))
			return cmp.Or(dbtest.ErrorOf(welcome.Once(ctx, address, address)), box.Publish("mails", mail, reminder), box.Publish("refused", mail))
		})("signed-up/" + address)
	}
	for i, address := range []string{"kari@example.com", "ola@example.com"} {
		id := strconv.Itoa(i)
		require.NoError(t, greet(address))
		s.park(id, "\xff"+address)
		s.run("skip", "label", "signed-up/"+address)
		require.NoError(t, s.SaveFailure(t.Context(), idempotency.FailedEvent{SubscriberID: "label", EventID: id, Error: address}))
		finalFailure := idempotency.FailedEvent{SubscriberID: "label", EventID: id, Outcome: idempotency.Processed, Error: address}
		require.NoError(t, s.SaveFailure(t.Context(), finalFailure))
		require.NoError(t, dbtest.Claim(t, s.Backend, id).Commit(t.Context(), []*message.Message{message.NewMessage("1", []byte(address))}))
	}
	s.run("set-aside", "idempotency_outbox", "--topic", "refused")
	contents, ids := erasingStatements(t, d)
	requireOneRow := func(tables ...string) {
		for _, table := range tables {
			require.Equal(t, 1, dbtest.SelectInt(t, s.Pool, "select count(*) from idempotency_"+table), table)
		}
	}

	dbtest.ExecuteAll(t, s.Pool, contents...)
	requireOneRow("parked", "failure", "produced_message", "outbox", "outbox_aside", "outbox_delayed", "call where request like '%example%'")
	requireOneRow("change where position like '%example%'")
	require.ErrorContains(t, greet("kari@example.com"), "its saved request was erased")
	require.Equal(t, 2, calls)

	dbtest.ExecuteAll(t, s.Pool, ids...)
	requireOneRow("call where event_id is not null")
	requireOneRow("call", "change where action = 'skip'")
	require.Contains(t, s.run("event", "kari"), "No matches were found")

	if d.Is("PostgreSQL") {
		replayErasure(t, s)
	}
}

// replayErasure executes the manual's statements for the tables of a replay.
func replayErasure(t *testing.T, s *service) {
	t.Helper()
	dbtest.ExecuteAll(t, s.Pool, tablestest.ReplayTables, `
		insert into idempotency_replay (id, subscriber_id, ended_at, plan) values
			(3, 'label', now(), '{"undo_sql": "kari@example.com"}'), (4, 'label', null, '{"undo_sql": "ola@example.com"}');
		insert into idempotency_replay_event (replay_id, event_id) values (3, 'signed-up/kari@example.com'), (3, 'signed-up/ola@example.com');
		insert into idempotency_replay_copy (replay_id, id, old_row, new_row, changes, part) values
			(3, 1, '(kari@example.com)', null, null, null), (3, 2, null, '(kari@example.com)', null, null),
			(3, 3, '()', '()', '["kari@example.com"]', null), (3, 4, '1', '2', null, 'welcome/kari@example.com'),
			(3, 5, '(ola@example.com)', null, null, null)`)
	count := func(table string) int { return dbtest.SelectInt(t, s.Pool, "select count(*) from idempotency_"+table) }

	// The column for ordering keys only arrives with the first replay after an upgrade.
	statements := manualtest.Block(t, "sql", "idempotency_replay_copy", "kari@example.com")
	dbtest.ExecuteAll(t, s.Pool, statements, "alter table idempotency_replay_event add column ordering_key bytea",
		"insert into idempotency_replay_event values (3, 'paid/1', 'kari@example.com')", statements)

	require.Equal(t, 1, count("replay_event"))

	for _, table := range []string{"replay", "replay_event", "replay_copy"} {
		require.Zero(t, count(table+" r where r::text like '%kari%'"), table)
		require.Equal(t, 1, count(table+" r where r::text like '%ola@%'"), table)
	}

	deletion := manualtest.Find(t, "`(delete from idempotency_replay where [^`]+)`")
	dbtest.ExecuteAll(t, s.Pool, deletion, strings.Replace(deletion, "3", "4", 1))

	require.Zero(t, count("replay_copy")+count("replay_event"))
	require.Equal(t, 1, count("replay"), "the unfinished replay stays")
}

// erasingStatements reads the manual, and changes its statements as its text says.
func erasingStatements(t *testing.T, d dbtest.Driver) (contents, ids []string) {
	t.Helper()
	find := func(texts ...string) string {
		return strings.TrimSuffix(manualtest.Block(t, "sql", append(texts, "kari@example.com")...), ";\n")
	}
	first := find("idempotency_outbox_delayed", "::bytea") + ";\n" + find("idempotency_parked", "::bytea")
	second := find("delete from idempotency_claim")
	onMySQL := find("idempotency_outbox_delayed", "instr(") + ";\n" + find("idempotency_parked", "instr(")
	switch {
	case d.Is("MySQL"):
		first, second = onMySQL, strings.Replace(second, " key ", " call_key ", 1)
	case d.Is("SQLite"):
		first = regexp.MustCompile(`,\s+from_base64.*'\)\)\)`).ReplaceAllString(onMySQL, "")
	}
	return strings.Split(first, ";\n"), strings.Split(second, ";\n")
}
