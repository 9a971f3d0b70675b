package outboxtest

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/shards"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const (
	// goneTopic has characters that JSON escapes, and ones that mean something in SQL.
	goneTopic = `re_mind%<"é'\>`

	deleteStatement = `(?s)delete .*idempotency_outbox`
	beginStatement  = `begin read write|begin immediate|start transaction`
)

// RunDiscardTopic runs the scenarios of discard-outbox --topic.
func RunDiscardTopic(t *testing.T, drivers dbtest.Drivers) {
	drivers.WithWAL().Run(t, dbtest.Scenarios{"MatchesExactly": withTopics(testMatchesExactly)})

	drivers = drivers.Only("pgx modernc MySQL-default").WithWAL()
	drivers.Run(t, dbtest.Scenarios{
		"SavesWhatItDeletes":     withTopics(testSavesWhatItDeletes),
		"SavesDueTimes":          withTopics(testSavesDueTimes),
		"FollowsMovedMessages":   withTopics(testFollowsMovedMessages),
		"ChecksStamps":           withTopics(testChecksStamps),
		"CanBeInterrupted":       withTopics(testCanBeInterrupted),
		"ReportsEachFailure":     withTopics(testReportsEachFailure),
		"LimitsBytes":            withTopics(testLimitsBytes),
		"UnblocksTheOutbox":      withTopics(testUnblocksTheOutbox),
		"OutlastsWhatIsInMemory": withTopics(testOutlastsWhatIsInMemory),
	})
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{
		"PassesAnOpenTransaction": withTopics(testPassesAnOpenTransaction),
		"KeepsMovesOut":           withTopics(testKeepsMovesOut),
		"SurvivesADeadlock":       withTopics(testSurvivesADeadlock),
		"NamesMissingPrivileges":  withTopics(testNamesMissingPrivileges),
	})
	drivers.Only("PostgreSQL").Run(t, dbtest.Scenarios{
		"KeepsTheLease": withTopics(testKeepsTheLease),
		"ReadsJSON":     withTopics(testReadsJSON("json")),
		"ReadsJSONB":    withTopics(testReadsJSON("jsonb")),
	})
	drivers.Only("SQLite").Run(t, dbtest.Scenarios{
		"RefusesMistakes": withTopics(testRefusesMistakes),
		"StaysInItsShard": withTopics(testStaysInItsShard),
	})
}

// topicService has an outbox with delays. Only the operator's statements go through pool.
type topicService struct {
	driver dbtest.Driver
	schema string
	db     *sql.DB
	box    *Outbox

	pool  *rewritetest.Pool
	store operator.Store
	log   logtest.Log

	// atPrompt runs before the operator answers yes.
	atPrompt func()
}

func withTopics(scenario func(t *testing.T, s *topicService)) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		d.Simulate(t, func(t *testing.T) { scenario(t, newTopicService(t, d)) })
	}
}

func newTopicService(t *testing.T, d dbtest.Driver) *topicService {
	source, schema := d.EmptySource(t)
	s := &topicService{driver: d, schema: schema, db: dbtest.OpenDB(t, d.SQLName, source, 4), atPrompt: func() {}}
	s.pool = rewritetest.Open(t, rewritetest.ConnectorFor(s.db.Driver(), source))

	store := sqltest.Open(t, s.pool.DB, d.Dialect, schema).Store
	t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
	s.store = store
	s.box = Open(t, s.db, outbox.WithDelays())
	return s
}

// Read answers the prompt.
func (s *topicService) Read(to []byte) (int, error) {
	s.atPrompt()
	return copy(to, "yes\n"), io.EOF
}

func (s *topicService) run(ctx context.Context, args ...string) (string, error) {
	var out strings.Builder
	err := operator.Run(ctx, operator.WithLogger(s.store, s.log.Logger()), args, s, &out)
	return out.String(), err
}

func (s *topicService) tryDiscard(ctx context.Context, flags ...string) (string, error) {
	return s.run(ctx, append([]string{"discard-outbox", defaultTable, "--topic", goneTopic}, flags...)...)
}

func (s *topicService) discard(t *testing.T, want int, flags ...string) string {
	t.Helper()
	out, err := s.tryDiscard(t.Context(), flags...)
	require.NoError(t, err)
	require.Contains(t, out, fmt.Sprintf("Discarded %d message", want))
	return out
}

// begin publishes messages without committing them. Those whose UUID starts with "d" are delayed.
func (s *topicService) begin(t *testing.T, topic string, payload []byte, uuids ...string) *sql.Tx {
	tx, err := s.db.BeginTx(t.Context(), nil)
	require.NoError(t, err)

	var msgs []*message.Message
	for _, uuid := range uuids {
		msg := message.NewMessageWithContext(outbox.InTx(t.Context(), tx), uuid, payload)
		msg.Metadata = message.Metadata{idempotency.EventIDMetadata: "event/" + uuid, "destination_topic": goneTopic}
		if strings.HasPrefix(uuid, "d") {
			delay.Message(msg, delay.For(century))
		}
		msgs = append(msgs, msg)
	}
	require.NoError(t, s.box.Publish(topic, msgs...))
	return tx
}

func (s *topicService) publish(t *testing.T, topic string, uuids ...string) {
	require.NoError(t, s.begin(t, topic, []byte(goneTopic), uuids...).Commit())
}

// move lets an instance move the first delayed message to the outbox, but not forward it.
func (s *topicService) move(t *testing.T) {
	before := countDelayed(t, s.db)
	first := dbtest.SelectInt(t, s.db, "select min(id) from idempotency_outbox_delayed")
	dbtest.ExecuteAll(t, s.db, fmt.Sprint("update idempotency_outbox_delayed set due_at = '1999-01-02 03:04:05' where id = ", first))

	broker := &Broker{Refuse: func(*message.Message) error { return errors.New("no queue") }}
	stop := Forward(t, s.box, broker)
	await.Value(t, before-1, func() int { return countDelayed(t, s.db) })
	stop()
}

// before calls do once, before the operator's next statement that matches a pattern.
func (s *topicService) before(pattern string, do func()) {
	do = sync.OnceFunc(do)
	s.pool.On(pattern, func(statement string) string {
		do()
		return statement
	})
}

// beforeDelete calls do when the operator has read the first batch to discard, but has no locks yet.
func (s *topicService) beforeDelete(do func()) {
	s.atPrompt = func() {
		s.before(`, (envelope|payload), `, func() { s.before(beginStatement, do) })
	}
}

func (s *topicService) requireRows(t *testing.T, waiting, delayed, audited int) {
	t.Helper()
	require.Equal(t, waiting, Backlog(t, s.box), "waiting")
	require.Equal(t, delayed, countDelayed(t, s.db), "delayed")
	require.Equal(t, audited, dbtest.SelectInt(t, s.db, "select count(*) from idempotency_change where action = 'discard-outbox'"), "audited")
}

// columns returns the names of the outbox's columns.
func (s *topicService) columns() (number, envelope string) {
	if s.driver.Is("PostgreSQL") {
		return `"offset"`, "payload"
	}
	return "id", "envelope"
}

func readSaved(t *testing.T, path string) (msgs []outboxes.Message) {
	text, err := os.ReadFile(filepath.Clean(path))
	require.NoError(t, err)

	var entries []struct{ Outbox outboxes.Message }
	require.NoError(t, json.Unmarshal(text, &entries))
	for _, entry := range entries {
		msgs = append(msgs, entry.Outbox)
	}
	return msgs
}

func testMatchesExactly(t *testing.T, s *topicService) {
	_, envelope := s.columns()
	s.publish(t, goneTopic, "corrupt", "damaged")
	dbtest.ExecuteAll(t, s.db, "update idempotency_outbox set "+envelope+" = substr("+envelope+", 1, 70)",
		"update idempotency_outbox_delayed set envelope = ''")
	others := []string{
		strings.ToUpper(goneTopic), goneTopic + " ", "x" + goneTopic, goneTopic[:7],
		strings.ReplaceAll(goneTopic, "_", "-"), strings.ReplaceAll(goneTopic, "%", "er"),
		strings.ReplaceAll(goneTopic, "é", "e"), strings.ReplaceAll(goneTopic, "<", `\u003c`),
	}
	for _, topic := range others {
		s.publish(t, topic, "a", "d")
	}
	s.publish(t, goneTopic, "a", "a", "b", "d", "d")

	out := s.discard(t, 5)

	require.Regexp(t, `waiting +3 messages\n +delayed +2 messages`, out)
	s.requireRows(t, len(others)+1, len(others)+1, 5)
	require.Contains(t, s.log.Await(t, "operator made a change"), "messages=5")
	out, err := s.run(t.Context(), "event", "event/d")
	require.NoError(t, err)
	require.Regexp(t, `discarded the message from the outbox .*\(idempotency_outbox_delayed, number \d+, for topic re_`, out)
	require.ErrorContains(t, dbtest.ErrorOf(s.tryDiscard(t.Context())), "no messages for the topic")
}

func testSavesWhatItDeletes(t *testing.T, s *topicService) {
	path := filepath.Join(t.TempDir(), "copy.json")
	payload := []byte(strings.Repeat("\x00\xff", 20_000))
	require.NoError(t, s.begin(t, goneTopic, payload, "a", "d1", "d2").Commit())
	var saved []outboxes.Message
	s.atPrompt = func() {
		saved = readSaved(t, path)
		s.move(t)
		require.NoError(t, s.begin(t, goneTopic, payload, "a", "b", "d1").Commit())
	}

	out := s.discard(t, 3, "--save", path)

	require.Contains(t, out, "Kept 3 messages")
	s.requireRows(t, 2, 1, 3)
	require.Len(t, saved, 3)
	for i, uuid := range []string{"d1", "d2", "a"} {
		require.Equal(t, uuid, saved[i].UUID)
		require.Equal(t, payload, saved[i].Payload)
		require.Equal(t, goneTopic, saved[i].Metadata["destination_topic"])
		require.Equal(t, uuid != "a", saved[i].DueAt.Year() > 2090)
	}

	require.ErrorIs(t, dbtest.ErrorOf(s.tryDiscard(t.Context(), "--save", path)), os.ErrExist)
	require.Equal(t, saved, readSaved(t, path))
}

// No command reads the saved file, so this test publishes its messages again as a user would.
func testSavesDueTimes(t *testing.T, s *topicService) {
	// Unlike a bare Outbox, a Publisher whose broker ignores delays removes them from the metadata that it stores.
	publisher, err := outbox.NewPublisher(t.Context(), s.db, gochannel.NewGoChannel(gochannel.Config{}, nil), outbox.WithDelays())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })

	publish := func(msg *message.Message) {
		tx, err := s.db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		msg.SetContext(outbox.InTx(msg.Context(), tx))
		require.NoError(t, publisher.Publish(goneTopic, msg))
		require.NoError(t, tx.Commit())
	}
	discard := func() []outboxes.Message {
		path := filepath.Join(t.TempDir(), "copy.json")
		s.discard(t, 4, "--save", path)
		return readSaved(t, path)
	}

	publish(message.NewMessage("not delayed", nil))
	byMetadata := message.NewMessage("by its metadata", nil)
	delay.Message(byMetadata, delay.For(century))
	publish(byMetadata)
	publish(message.NewMessageWithContext(delay.WithContext(t.Context(), delay.For(century)), "by its context", nil))
	deadLetter := message.NewMessage("dead letter", nil)
	deadLetter.Metadata.Set(middleware.PoisonedHandlerKey, "remind")
	delay.Message(deadLetter, delay.For(century))
	publish(deadLetter)

	saved := discard()
	for _, entry := range saved {
		msg := message.NewMessage(entry.UUID, entry.Payload)
		msg.Metadata = entry.Metadata
		publish(msg)
	}

	s.requireRows(t, 1, 3, 4)
	require.Equal(t, deadLetter.Metadata, saved[2].Metadata)
	require.NotContains(t, saved[3].Metadata, delay.DelayedUntilKey)
	for _, entry := range saved[:2] {
		until, err := time.Parse(time.RFC3339, entry.Metadata.Get(delay.DelayedUntilKey))
		require.NoError(t, err)
		require.Equal(t, time.Second, entry.DueAt.Sub(until).Truncate(time.Second))

		// Watermill's delay.NewPublisher overwrites a delay that has no duration.
		require.NotEmpty(t, entry.Metadata.Get(delay.DelayedForKey))
	}

	// The other databases shift each due time by their distance from the simulated clock.
	if s.driver.Is("SQLite") {
		for i, entry := range discard() {
			require.Equal(t, saved[i].DueAt, entry.DueAt)
		}
	}
}

// One message moves between the counts of the two tables, and one just before its batch is deleted.
func testFollowsMovedMessages(t *testing.T, s *topicService) {
	s.publish(t, goneTopic, Numbered("d", 5)...)
	s.before(`idempotency_outbox where \S+ > `, func() { s.move(t) })
	s.beforeDelete(func() { s.move(t) })

	out := s.discard(t, 5)

	require.Regexp(t, `waiting +0 messages\n +delayed +5 messages`, out)
	s.requireRows(t, 0, 0, 5)
	require.Equal(t, 2, dbtest.SelectInt(t, s.db, "select count(*) from idempotency_change where position like 'idempotency_outbox,%'"))
}

func testReadsJSON(columnType string) func(t *testing.T, s *topicService) {
	return func(t *testing.T, s *topicService) {
		dbtest.ExecuteAll(t, s.db, "alter table idempotency_outbox alter payload type "+columnType+" using null")
		s.box = Open(t, s.db, outbox.WithDelays())
		s.publish(t, goneTopic, "a", "d")
		s.atPrompt = func() { s.move(t) }

		s.discard(t, 2)
	}
}

// A failover gives a selected message's number to a message for another topic.
func testChecksStamps(t *testing.T, s *topicService) {
	number, _ := s.columns()
	s.publish(t, goneTopic, "a1", "a2", "a3")
	backdate(t, s.db)
	first := dbtest.SelectInt(t, s.db, "select min("+number+") from idempotency_outbox")
	s.beforeDelete(func() {
		s.publish(t, "labels", "successor")
		dbtest.ExecuteAll(t, s.db, fmt.Sprintf("delete from idempotency_outbox where %s = %d", number, first),
			fmt.Sprintf("update idempotency_outbox set %s = %d where %[1]s > %[2]d + 2", number, first))
	})

	out := s.discard(t, 2)

	require.Contains(t, out, "Skipped 1 message that had already been published or removed.")
	s.requireRows(t, 1, 0, 2)
	RequireForwarded(t, s.box, "successor")
}

func testCanBeInterrupted(t *testing.T, s *topicService) {
	s.publish(t, goneTopic, Numbered("a", 210)...)
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	s.before(deleteStatement, interrupt)

	out, err := s.tryDiscard(ctx)

	require.ErrorIs(t, err, context.Canceled)
	require.ErrorContains(t, err, "run the command again")
	require.Regexp(t, `(?s)waiting +210 messages.*Discarded 200 messages`, out)
	s.requireRows(t, 10, 0, 200)

	// No deadline covers the whole command.
	s.atPrompt = func() { <-time.After(24 * time.Hour) }
	s.discard(t, 10)
	s.requireRows(t, 0, 0, 210)
}

func testReportsEachFailure(t *testing.T, s *topicService) {
	s.pool.RequireEachFailure(t, `\.idempotency_outbox|advisory`, func() error {
		s.publish(t, goneTopic, "a", "d")
		path := filepath.Join(t.TempDir(), "copy.json")
		before := Backlog(t, s.box) + countDelayed(t, s.db)

		out, err := s.tryDiscard(t.Context(), "--save", path)

		deleted := before - Backlog(t, s.box) - countDelayed(t, s.db)
		if out == "" {
			require.Zero(t, deleted)
			require.NoFileExists(t, path)
		} else {
			require.Contains(t, out, fmt.Sprintf("Discarded %d message", deleted))
			require.Len(t, readSaved(t, path), before)
		}
		return err
	})
}

// The sizes are inflated on their way from the database, which saves storing large messages.
func testLimitsBytes(t *testing.T, s *topicService) {
	s.publish(t, goneTopic, "a1", "a2", "a3")
	require.NoError(t, s.begin(t, goneTopic, make([]byte, 600), "oversized").Commit())
	inflate := strings.NewReplacer("length(", "9000 * length(", "pg_column_size(", "9000 * pg_column_size(")
	batches := 0
	s.pool.Rewrite(func(statement string) string {
		batches += strings.Count(statement, "delete ")
		return inflate.Replace(statement)
	})

	s.discard(t, 4)

	require.Equal(t, 3, batches)
}

func testUnblocksTheOutbox(t *testing.T, s *topicService) {
	for _, key := range []outbox.Option{outbox.WithKey(nil), ByLetter} {
		broker, log := NewBroker(), &logtest.Log{}
		broker.Refuse = func(msg *message.Message) error {
			if msg.UUID == "a-refused" {
				return errors.New("no queue")
			}
			return nil
		}
		for _, uuid := range Numbered("a", 3) {
			s.publish(t, goneTopic, "a-refused", "d")
			s.publish(t, "labels", uuid)
		}
		stop := ForwardWith(t, Open(t, s.db, key, outbox.WithDelays()), broker, log.Logger())
		log.Await(t, "no queue")

		s.discard(t, 6)

		require.Equal(t, Numbered("a", 3), broker.UUIDs(t, 3))
		AwaitEmpty(t, s.box)
		stop()
		require.Empty(t, broker.Messages)
	}
}

// forwardSlowly returns while an instance is publishing the first message, until confirm is called.
func (s *topicService) forwardSlowly(t *testing.T, broker *Broker) (confirm func()) {
	entered, confirmed := make(chan struct{}), make(chan struct{})
	hang := sync.OnceFunc(func() {
		close(entered)
		<-confirmed
	})
	Forward(t, s.box, &Broker{Messages: broker.Messages, Refuse: func(*message.Message) error {
		hang()
		return nil
	}})
	await.Receive(t, entered)

	confirm = sync.OnceFunc(func() { close(confirmed) })
	t.Cleanup(confirm)
	return confirm
}

func testOutlastsWhatIsInMemory(t *testing.T, s *topicService) {
	broker := NewBroker()
	s.publish(t, "labels", "first")
	s.publish(t, goneTopic, "a1", "a2")
	s.publish(t, "labels", "last")
	confirm := s.forwardSlowly(t, broker)

	s.discard(t, 2)
	confirm()

	require.Equal(t, []string{"first", "last"}, broker.UUIDs(t, 2))
}

// The lease has to move twice, each time past the rest of a batch.
func testKeepsTheLease(t *testing.T, s *topicService) {
	s.publish(t, goneTopic, Numbered("a", 210)...)
	s.publish(t, "labels", "last")
	first := dbtest.SelectInt(t, s.db, `select min("offset") from idempotency_outbox`)
	s.forwardSlowly(t, NewBroker())

	s.discard(t, 210)

	require.Equal(t, first, dbtest.SelectInt(t, s.db, "select metadata ->> 'batch' from idempotency_outbox"))
}

// Both transactions have numbers in the middle of the batch. One commits after the count, and its
// messages differ from selected ones only in their payload.
func testPassesAnOpenTransaction(t *testing.T, s *topicService) {
	s.publish(t, goneTopic, "a", "d")
	late := s.begin(t, goneTopic, []byte("late"), "a0", "d0")
	open := s.begin(t, goneTopic, nil, "b", "d")
	s.publish(t, goneTopic, Numbered("ad", 20)...)
	s.atPrompt = func() { require.NoError(t, late.Commit()) }

	s.discard(t, 42)

	require.NoError(t, open.Commit())
	s.requireRows(t, 2, 2, 42)
	broker := NewBroker()
	Forward(t, s.box, broker)
	require.Equal(t, "late", string(broker.Next(t).Payload))
}

func testKeepsMovesOut(t *testing.T, s *topicService) {
	countFreeLocks := "select count(*) from idempotency_outbox_lease for update skip locked"
	if s.driver.Is("PostgreSQL") {
		countFreeLocks = "select pg_try_advisory_xact_lock(hashtextextended('" + s.schema + ".idempotency_outbox_delayed', 0))::int"
	}
	s.publish(t, goneTopic, "d")
	free := -1
	s.before(deleteStatement, func() { free = dbtest.SelectInt(t, s.db, countFreeLocks) })

	s.discard(t, 1)

	require.Zero(t, free)
}

func testSurvivesADeadlock(t *testing.T, s *topicService) {
	deadlock := "signal sqlstate '40001' set mysql_errno = 1213"
	if s.driver.Is("PostgreSQL") {
		dbtest.ExecuteAll(t, s.db, "create function collide(text, text) returns void language plpgsql as 'begin raise deadlock_detected; end'")
		deadlock = "select collide($1, $2)"
	}
	s.publish(t, goneTopic, "a1", "a2")
	s.pool.On(deleteStatement, func(string) string {
		s.pool.Reset()
		return deadlock
	})

	s.discard(t, 2)

	s.requireRows(t, 0, 0, 2)
}

// useNewRole makes the operator a role that can only read the store's main tables and the outbox.
func (s *topicService) useNewRole(t *testing.T) (grant func(privilege string)) {
	grant = func(privilege string) { dbtest.ExecuteAll(t, s.db, "grant "+privilege+" to "+s.schema) }
	var source string
	if s.driver.Is("PostgreSQL") {
		dbtest.ExecuteAll(t, s.db, "create role "+s.schema)
		t.Cleanup(func() { dbtest.ExecuteAll(t, s.db, "drop owned by "+s.schema, "drop role "+s.schema) })
		grant("usage on schema " + s.schema)
		source = dbtest.PostgreSQLAddress(t, "search_path="+s.schema+"&role="+s.schema)
	} else {
		dbtest.ExecuteAll(t, s.db, "create user "+s.schema)
		t.Cleanup(func() { dbtest.ExecuteAll(t, s.db, "drop user "+s.schema) })
		grant("select on idempotency_schema")
		config := dbtest.MySQLConfig(t, "sql_safe_updates=1").Clone()
		config.User, config.Passwd, config.DBName = s.schema, "", s.schema
		source = config.FormatDSN()
	}
	for table := range strings.FieldsSeq("claim produced_message call failure outbox") {
		grant("select on idempotency_" + table)
	}
	store, err := sqlstore.New(t.Context(), dbtest.OpenDB(t, s.driver.SQLName, source, 1), s.driver.Dialect, sqlstore.ForOperators())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
	s.store = store
	return grant
}

func testNamesMissingPrivileges(t *testing.T, s *topicService) {
	grant := s.useNewRole(t)
	grant("insert on idempotency_outbox_delayed")
	s.publish(t, goneTopic, "a1", "a2", "d")
	obey := func(advice, privilege string) {
		require.Regexp(t, advice, dbtest.ErrorOf(s.tryDiscard(t.Context())))
		grant(privilege)
	}

	obey("nothing was changed.*outbox_delayed: .*grant SELECT", "select on idempotency_outbox_delayed")
	if s.driver.Is("MySQL") {
		obey("grant SELECT and UPDATE on idempotency_outbox_lease", "select, update on idempotency_outbox_lease")
	}
	obey("outbox_delayed: .*grant DELETE", "delete on idempotency_outbox_delayed")
	obey("outbox: .*grant DELETE", "delete on idempotency_outbox")
	s.discard(t, 2)

	s.requireRows(t, 0, 0, 0)
	require.Contains(t, s.log.Await(t, "event/a2"), "only in this log")
}

func testRefusesMistakes(t *testing.T, s *topicService) {
	s.publish(t, "labels", "a")
	dir := t.TempDir()
	expand := strings.NewReplacer("DISCARD", "discard-outbox "+defaultTable, "FILE", filepath.Join(dir, "copy.json"))

	for command, want := range map[string]string{
		"DISCARD --topic labels":                                 "didn't type yes",
		"DISCARD --yes":                                          "wrong number of arguments",
		"DISCARD --yes --topic=":                                 "isn't empty",
		"DISCARD --yes --topic labels --save=":                   "isn't empty",
		"DISCARD --yes --topic other --topic labels":             "this flag once",
		"DISCARD --yes 1 --topic other":                          "wrong number of arguments for discard-outbox --topic",
		"DISCARD --yes 1 --save FILE":                            "needs another flag",
		"outbox idempotency_outbox --topic labels":               "doesn't take --topic",
		"DISCARD --yes --topic labels --token a.b.c":             "doesn't take --token",
		"DISCARD --yes --topic labels --since today":             "--since",
		"DISCARD --yes --topic labels --save FILE --no-payloads": "can't be combined",
		"DISCARD --yes --topic labels --save FILE/in/no/folder":  "an existing folder",
		"DISCARD --yes --topic labels --save /dev/null":          "a file that doesn't exist yet",
		"DISCARD --yes --topic label --save FILE":                `no messages for the topic "label", which has to match exactly`,
		"DISCARD_delayed --yes --topic labels --save FILE":       expand.Replace("run: idempotency DISCARD --topic labels --save "),
		"discard-outbox other_delayed --yes --topic labels":      "no outbox named",
	} {
		err := operator.Run(t.Context(), s.store, strings.Fields(expand.Replace(command)), strings.NewReader("no\n"), io.Discard)
		require.ErrorContains(t, err, want, command)
	}

	s.requireRows(t, 1, 0, 0)
	require.NoFileExists(t, expand.Replace("FILE"))
}

func testStaysInItsShard(t *testing.T, eu *topicService) {
	us := newTopicService(t, eu.driver)
	eu.publish(t, goneTopic, "a", "d")
	us.publish(t, goneTopic, "a", "d")
	members := map[string]shards.Shard{"eu": eu.store.(shards.Shard), "us": us.store.(shards.Shard)}
	store, err := shards.New(members, func(string) string { return "eu" })
	require.NoError(t, err)
	us.store = store
	eu.pool.Fail(".")

	require.ErrorContains(t, dbtest.ErrorOf(us.tryDiscard(t.Context())), "no outbox named")
	require.NoError(t, dbtest.ErrorOf(us.run(t.Context(), "discard-outbox", "us/"+defaultTable, "--topic", goneTopic)))

	eu.requireRows(t, 1, 1, 0)
	us.requireRows(t, 0, 0, 2)
}
