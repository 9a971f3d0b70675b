package outboxtest

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const asideTable = defaultTable + "_aside"

// RunRepair runs the scenarios of correct-outbox, set-aside and resend.
func RunRepair(t *testing.T, drivers dbtest.Drivers) {
	drivers.WithWAL().Run(t, dbtest.Scenarios{
		"CorrectsInPlace/total":     withTopics(testCorrectsInPlace(outbox.WithKey(nil))),
		"SetsAsideAndResends/total": withTopics(testSetsAsideAndResends(outbox.WithKey(nil))),
		"Large/Shapes":              withTopics(testRepairsLargeMessages),
	})

	drivers = drivers.Only("pgx modernc MySQL-default").WithWAL()
	drivers.Run(t, dbtest.Scenarios{
		"CorrectsInPlace/keyed":     withTopics(testCorrectsInPlace(ByLetter)),
		"SetsAsideAndResends/keyed": withTopics(testSetsAsideAndResends(ByLetter)),
		"FollowsAResentMessage":     withTopics(testFollowsAResentMessage),
		"KeepsATopicInOrder":        withTopics(testKeepsATopicInOrder),
		"SendsNothingFromTheMiddle": withTopics(testSendsNothingFromTheMiddle),
		"LosesNothingToAFailure":    withTopics(testLosesNothingToAFailure),
		"YieldsToAnotherOperator":   withTopics(testYieldsToAnotherOperator),
		"OutlastsAQueuedMessage":    withTopics(testOutlastsAQueuedMessage),
		"KeepsACorruptMessage":      withTopics(testKeepsACorruptMessage),
		"RefusesAReusedNumber":      withTopics(testRefusesAReusedNumber),
		"ReadsTheStoredFormat":      withTopics(testReadsTheStoredFormat),
		"NeedsItsTable":             withTopics(testNeedsItsTable),
		"DiscardsWhatIsSetAside":    withTopics(testDiscardsWhatIsSetAside),
		"MovesALargeMessage":        withTopics(testMovesALargeMessage),
		"RedirectKeepsTheKey":       withTopics(testRedirectKeepsTheKey),
		"Large/TakesItsTime":        withTopics(testLargeMessageTakesItsTime),
		"Large/Yields":              withTopics(testYieldsToACorrectionInTheMiddle),
		"Pages":                     withTopics(testChangesATopicInPages),
		"AcceptsTheNameInTheLog":    withTopics(testAcceptsTheNameInTheLog),
	})
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{
		"PassesAnOpenTransaction": withTopics(testRepairPassesAnOpenTransaction),
		"WaitsForAnotherOperator": testWaitsForAnotherOperator,
		"NamesMissingPrivileges":  withTopics(testRepairNamesMissingPrivileges),
	})
	drivers.Only("PostgreSQL").Run(t, dbtest.Scenarios{
		"WritesJSON":           withTopics(testWritesJSON("json")),
		"WritesJSONB":          withTopics(testWritesJSON("jsonb")),
		"YieldsToAnErasure":    withTopics(testYieldsToAnErasure),
		"CopiesThePrivileges":  withTopics(testCopiesThePrivileges),
		"MovesTheLeaseForward": withTopics(testSetAsideKeepsTheLease),
		"LimitsBytes":          withTopics(testLimitsBytesOfCompressedMessages),
		"Large/JSONB":          withTopics(testRepairsLargeJSONB),
		"Large/CopiesFirst":    withTopics(testCopiesBeforeItLocks),
		"Large/LeavesFirst":    withTopics(testLargeMessageLeavesBeforeItIsCopied),
		"QuotesTheSchema":      withTopics(testQuotesTheSchema),
	})
	drivers.Only("MySQL").Run(t, dbtest.Scenarios{
		"NamesThePacketLimit": withTopics(testNamesThePacketLimit),
		"Large/PacketLimit":   withTopics(testRepairsAtThePacketLimit),
	})
	drivers.Only("MySQL SQLite").Run(t, dbtest.Scenarios{"Large/Locked": withTopics(testLargeMessageWaitsBrieflyForALock)})
	drivers.Only("SQLite").Run(t, dbtest.Scenarios{"RefusesMistakes": withTopics(testRepairRefusesMistakes)})
}

// pickyBroker refuses [goneTopic], and notes the topic of everything else in the metadata.
type pickyBroker struct{ *Broker }

func (b pickyBroker) Publish(topic string, msgs ...*message.Message) error {
	if topic == goneTopic {
		return errors.New("no queue is bound to the topic")
	}
	msgs[0].Metadata.Set("topic", topic)
	return b.Broker.Publish(topic, msgs...)
}

// block has the broker refuse the message a1, with a2 behind it, and returns the number of a1.
func (s *topicService) block(t *testing.T, key outbox.Option) (*Broker, string) {
	s.publish(t, goneTopic, "a1")
	s.publish(t, "labels", "a2")

	broker := NewBroker()
	Start(t, s.box.NewPublisher(t, pickyBroker{broker}, key))
	await.Value(t, 1, func() int { return s.audited(t, "outbox-failure") })
	require.Empty(t, broker.Messages)
	return broker, s.first(t)
}

func (s *topicService) first(t *testing.T) string {
	number, _ := s.columns()
	return fmt.Sprint(dbtest.SelectInt(t, s.db, "select min("+number+") from idempotency_outbox"))
}

func (s *topicService) must(t *testing.T, args ...string) string {
	t.Helper()
	out, err := s.run(t.Context(), args...)
	require.NoError(t, err)
	return out
}

func (s *topicService) refusal(t *testing.T, args ...string) string {
	t.Helper()
	_, err := s.run(t.Context(), args...)
	require.Error(t, err)
	return err.Error()
}

func (s *topicService) audited(t *testing.T, action string) int {
	return dbtest.SelectInt(t, s.db, "select count(*) from idempotency_change where action = '"+action+"'")
}

func (s *topicService) countAside(t *testing.T) int {
	return dbtest.SelectInt(t, s.db, "select count(*) from "+asideTable)
}

func payloadFile(t *testing.T, payload string) string {
	path := filepath.Join(t.TempDir(), "payload")
	require.NoError(t, os.WriteFile(path, []byte(payload), 0o600))
	return path
}

func requireRepaired(t *testing.T, msg *message.Message, topic, payload string) {
	t.Helper()
	require.Equal(t, "a1", msg.UUID)
	require.Equal(t, payload, string(msg.Payload))
	require.Equal(t, message.Metadata{
		idempotency.EventIDMetadata: "event/a1", "destination_topic": goneTopic, "topic": topic,
	}, msg.Metadata)
}

func testCorrectsInPlace(key outbox.Option) func(t *testing.T, s *topicService) {
	return func(t *testing.T, s *topicService) {
		const payload = `it's $1 {table} \ ? é`
		broker, number := s.block(t, key)

		out := s.must(t, "correct-outbox", defaultTable, number, payloadFile(t, payload), "--to", " declines\r")

		require.Regexp(t, `(?s)no queue is bound.*\+ topic: declines\n.*keeps its place`, out)
		requireRepaired(t, broker.Next(t), "declines", payload)
		require.Equal(t, "a2", broker.Next(t).UUID)
		require.Regexp(t, "corrected the message.*changed to topic declines, with a corrected payload", s.must(t, "event", "event/a1"))
	}
}

func testSetsAsideAndResends(key outbox.Option) func(t *testing.T, s *topicService) {
	return func(t *testing.T, s *topicService) {
		broker, number := s.block(t, key)

		out := s.must(t, "set-aside", defaultTable, number)

		require.Regexp(t, "(?s)will overtake.*idempotency resend "+asideTable+" "+number, out)
		require.Equal(t, "a2", broker.Next(t).UUID)
		require.Contains(t, s.refusal(t, "set-aside", defaultTable, number), "has been set aside")

		// The error has to outlive the outbox's own record of it.
		await.Value(t, 0, func() int { return s.audited(t, "outbox-failure") })
		for _, args := range [][]string{{"status"}, {"status", "--json"}, {"event", "/a1"}, {"outbox", asideTable, number}} {
			require.Regexp(t, "(?s)event/a1.*no queue is bound to the topic", s.must(t, args...))

			hidden := s.must(t, append(args, "--no-payloads")...)
			require.Contains(t, hidden, "event/a1")
			require.NotContains(t, hidden, "no queue is bound to the topic")
		}
		require.Regexp(t, `"Kind": "set-aside",\s+"Name": "idempotency_outbox",\s+"Count": 1`, s.must(t, "status", "--json"))

		s.must(t, "resend", asideTable, number, "--to", "declines")

		requireRepaired(t, broker.Next(t), "declines", goneTopic)
		require.Contains(t, s.refusal(t, "resend", asideTable, number), "no match")
		AwaitEmpty(t, s.box)
		require.Contains(t, s.must(t, "status"), "Nothing here needs you")
		require.Regexp(t, "(?s)resend +event/a1.*set-aside +event/a1", s.must(t, "changes", ""))
	}
}

func testFollowsAResentMessage(t *testing.T, s *topicService) {
	s.publish(t, goneTopic, "a1")
	number := s.first(t)
	s.must(t, "set-aside", defaultTable, number)
	s.must(t, "resend", asideTable, number)
	require.Contains(t, s.must(t, "event", "event/a1"), "is waiting in "+defaultTable+" as number "+s.first(t))

	Start(t, s.box.NewPublisher(t, pickyBroker{NewBroker()}))
	await.Value(t, 1, func() int { return s.audited(t, "outbox-failure") })

	require.Regexp(t, "(?s)the broker hasn't accepted it.*no queue is bound", s.must(t, "outbox", asideTable, number))
	require.Regexp(t, "(?s)1 thing needs you.*no queue is bound", s.must(t, "status"))
}

func testKeepsATopicInOrder(t *testing.T, s *topicService) {
	uuids := Numbered("a", 210)
	s.publish(t, goneTopic, append([]string{"delayed"}, uuids...)...)
	s.publish(t, "labels", "other")
	interruptAndRepeat := func(verb, firstWrite string, firstBatch int, args ...string) {
		ctx, interrupt := context.WithCancel(t.Context())
		defer interrupt()
		s.before(firstWrite, interrupt)

		out, err := s.run(ctx, args...)
		require.ErrorContains(t, err, "run the command again")
		require.Contains(t, out, fmt.Sprintf("%s %d messages", verb, firstBatch))
		require.Contains(t, s.must(t, args...), fmt.Sprintf("%s %d messages", verb, len(uuids)-firstBatch))
		require.Equal(t, len(uuids), s.audited(t, args[0]))
	}

	interruptAndRepeat("Corrected", `^update `, 200, "correct-outbox", defaultTable, "--topic", goneTopic, "--to", "second")
	interruptAndRepeat("Set aside", deleteStatement, 10, "set-aside", defaultTable, "--topic", "second")
	interruptAndRepeat("Resent", deleteStatement, 200, "resend", asideTable, "--topic", "second", "--to", "third")

	broker := NewBroker()
	Forward(t, s.box, pickyBroker{broker})
	require.Equal(t, "other", broker.Next(t).UUID)
	for _, uuid := range uuids {
		msg := broker.Next(t)
		require.Equal(t, uuid+" third", msg.UUID+" "+msg.Metadata.Get("topic"))
	}
	require.Equal(t, 1, countDelayed(t, s.db))
}

// The forwarder starts when only the first page has been redirected, and can't send a0 for a while.
func testRedirectKeepsTheKey(t *testing.T, s *topicService) {
	uuids := Numbered("a", 210)
	s.publish(t, goneTopic, uuids...)
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	s.before(`^update `, interrupt)
	_, err := s.run(ctx, "correct-outbox", defaultTable, "--topic", goneTopic, "--to", "second")
	require.Error(t, err)
	s.must(t, "correct-outbox", defaultTable, "--topic", "second", "--to", "labels")

	var refusals, allowedAfter atomic.Int64
	allowedAfter.Store(math.MaxInt64)
	broker := NewBroker()
	broker.Refuse = func(msg *message.Message) error {
		if msg.UUID == "a0" && refusals.Add(1) <= allowedAfter.Load() {
			return errors.New("the queue is full")
		}
		return nil
	}
	byTopic := outbox.WithKey(func(topic string, _ *message.Message) string { return topic })
	stop := Start(t, s.box.NewPublisher(t, pickyBroker{broker}, byTopic))
	await.True(t, func() bool { return refusals.Load() > 0 })

	s.must(t, "correct-outbox", defaultTable, "--topic", goneTopic, "--to", "labels")
	allowedAfter.Store(refusals.Load() + 2)

	require.Equal(t, uuids, broker.UUIDs(t, len(uuids)))
	AwaitEmpty(t, s.box)
	stop()

	// Once it's resent, a redirected message is behind the messages of its new topic.
	s.publish(t, goneTopic, "resent")
	s.must(t, "correct-outbox", defaultTable, "--topic", goneTopic, "--to", "labels")
	s.must(t, "set-aside", defaultTable, "--topic", "labels")
	s.publish(t, "labels", "a0")
	s.must(t, "resend", asideTable, "--topic", "labels")
	allowedAfter.Store(refusals.Load() + 2)
	Start(t, s.box.NewPublisher(t, pickyBroker{broker}, byTopic))

	require.Equal(t, []string{"a0", "resent"}, broker.UUIDs(t, 2))
}

// One message in five is for the topic.
func testChangesATopicInPages(t *testing.T, s *topicService) {
	const messages = 420
	_, envelope := s.columns()

	var rows []string
	for i := range 5 * messages {
		topic := "labels"
		if i%5 == 0 {
			topic = "old"
		}
		row := fmt.Sprintf(`'{"destination_topic":"%s","uuid":"a%d"}'`, topic, i)
		if s.driver.Is("PostgreSQL") {
			row += ", '', '1'"
		} else if s.driver.Is("MySQL") {
			row += ", utc_timestamp(6)"
		}
		rows = append(rows, "("+row+")")
	}
	if s.driver.Is("PostgreSQL") {
		envelope += ", uuid, transaction_id"
	} else if s.driver.Is("MySQL") {
		envelope += ", created_at"
	}
	dbtest.ExecuteAll(t, s.db, "insert into idempotency_outbox ("+envelope+") values "+strings.Join(rows, ", "))

	path := filepath.Join(t.TempDir(), "copy.json")
	for _, args := range [][]string{
		{"correct-outbox", defaultTable, "--topic", "old", "--to", "new"},
		{"set-aside", defaultTable, "--topic", "new"},
		{"resend", asideTable, "--topic", "new"},
		{"discard-outbox", defaultTable, "--topic", "new", "--save", path},
	} {
		sent, first := 0, s.first(t)
		s.pool.Rewrite(func(statement string) string {
			sent++
			if args[0] == "set-aside" && strings.Contains(statement, "delete ") && s.first(t) != first {
				t.Error("the first message must be set aside last")
			}
			return statement
		})

		s.must(t, args...)

		t.Logf("%s: %d statements", args[0], sent)
		require.LessOrEqual(t, sent, 110, args[0])
		require.Equal(t, messages, s.audited(t, args[0]))
	}

	s.requireRows(t, 4*messages, 0, messages)
	for i, msg := range readSaved(t, path) {
		require.Equal(t, fmt.Sprint("a", 5*i), msg.UUID)
	}
}

// If the refused message at the front were set aside first, the forwarder would resume in the middle of the topic.
func testSendsNothingFromTheMiddle(t *testing.T, s *topicService) {
	uuids := Numbered("a", 210)
	s.publish(t, "labels", uuids...)
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	s.before(deleteStatement, interrupt)

	_, err := s.run(ctx, "set-aside", defaultTable, "--topic", "labels")

	require.ErrorContains(t, err, "run the command again")
	RequireForwarded(t, s.box, uuids[:200]...)
}

// A failed statement rolls the transaction back, just as killing the command does.
func testLosesNothingToAFailure(t *testing.T, s *topicService) {
	const writes = `(?s)(delete|insert into|update) .*\.idempotency_outbox|for update|advisory`
	s.publish(t, goneTopic, "a1")
	number := s.first(t)

	for _, args := range [][]string{
		{"correct-outbox", defaultTable, number, "--to", "declines"},
		{"set-aside", defaultTable, number},
		{"resend", asideTable, number},
	} {
		waiting, failures := Backlog(t, s.box), 0
		for n := 1; s.audited(t, args[0]) == 0; n++ {
			var err error
			s.pool.FailNth(n, writes, func() { _, err = s.run(t.Context(), args...) })

			require.Equal(t, 1, Backlog(t, s.box)+s.countAside(t))
			if s.audited(t, args[0]) == 0 {
				require.Error(t, err)
				require.Equal(t, waiting, Backlog(t, s.box))
				failures++
			}
		}
		require.Positive(t, failures)
	}

	broker := NewBroker()
	Forward(t, s.box, pickyBroker{broker})
	requireRepaired(t, broker.Next(t), "declines", goneTopic)
}

// The other operator's change commits after this one has read the message.
func testYieldsToAnotherOperator(t *testing.T, s *topicService) {
	other := &topicService{store: s.store, atPrompt: func() {}}
	s.publish(t, goneTopic, "a1")
	number := s.first(t)

	s.atPrompt = func() { other.must(t, "correct-outbox", defaultTable, number, payloadFile(t, "theirs")) }
	require.Contains(t, s.refusal(t, "correct-outbox", defaultTable, number, "--to", "mine"), "changed")

	s.atPrompt = func() { other.must(t, "correct-outbox", defaultTable, number, "--to", "declines") }
	require.Contains(t, s.refusal(t, "discard-outbox", defaultTable, number), "changed")

	other.must(t, "set-aside", defaultTable, number)
	s.atPrompt = func() { other.must(t, "resend", asideTable, number) }
	require.Contains(t, s.refusal(t, "resend", asideTable, number, "--to", "mine"), "changed")

	require.Equal(t, 1, Backlog(t, s.box))
	broker := NewBroker()
	Forward(t, s.box, pickyBroker{broker})
	requireRepaired(t, broker.Next(t), "declines", "theirs")
}

// Without the lock, all four would read the message before any has deleted it.
func testWaitsForAnotherOperator(t *testing.T, d dbtest.Driver) {
	s := newTopicService(t, d)
	uuids := Numbered("a", 450)
	s.publish(t, goneTopic, uuids...)
	together := func(args ...string) {
		errs := make(chan error, 4)
		for range cap(errs) {
			go func() { errs <- dbtest.ErrorOf(s.run(t.Context(), args...)) }()
		}
		for range cap(errs) {
			if err := await.Receive(t, errs); err != nil {
				require.ErrorContains(t, err, "has no messages for the topic")
			}
		}
		require.Equal(t, len(uuids), s.audited(t, args[0]))
	}

	together("correct-outbox", defaultTable, "--topic", goneTopic, "--to", "labels")
	together("set-aside", defaultTable, "--topic", "labels")
	together("resend", asideTable, "--topic", "labels")

	RequireForwarded(t, s.box, uuids...)
}

func testOutlastsAQueuedMessage(t *testing.T, s *topicService) {
	broker := NewBroker()
	s.publish(t, "labels", "first", "a1", "last")
	number, _ := s.columns()
	second := dbtest.SelectInt(t, s.db, "select min("+number+") + 1 from idempotency_outbox")
	confirm := s.forwardSlowly(t, broker)

	s.must(t, "set-aside", defaultTable, fmt.Sprint(second))
	confirm()

	require.Equal(t, []string{"first", "last"}, broker.UUIDs(t, 2))
}

func testKeepsACorruptMessage(t *testing.T, s *topicService) {
	_, envelope := s.columns()
	s.publish(t, "labels", "a1")
	dbtest.ExecuteAll(t, s.db, "update idempotency_outbox set "+envelope+" = substr("+envelope+", 1, 20)")
	number := s.first(t)

	require.Contains(t, s.refusal(t, "correct-outbox", defaultTable, number, "--to", "labels"), "corrupt")
	s.must(t, "set-aside", defaultTable, number)
	require.Contains(t, s.refusal(t, "resend", asideTable, number), "fix its row in "+asideTable)

	require.Equal(t, 20, dbtest.SelectInt(t, s.db, "select length(envelope) from "+asideTable))
	require.Contains(t, s.must(t, "status"), "resend "+asideTable+" "+number)
}

func testRefusesAReusedNumber(t *testing.T, s *topicService) {
	column, _ := s.columns()
	s.publish(t, goneTopic, "a1")
	number := s.first(t)
	s.must(t, "set-aside", defaultTable, number)
	s.publish(t, goneTopic, "a2")
	dbtest.ExecuteAll(t, s.db, "update idempotency_outbox set "+column+" = "+number)

	require.Contains(t, s.refusal(t, "set-aside", defaultTable, number), "resend or discard that message first")

	s.must(t, "resend", asideTable, number)
	s.must(t, "set-aside", defaultTable, number)
	RequireForwarded(t, s.box, "a1")
}

func testReadsTheStoredFormat(t *testing.T, s *topicService) {
	dbtest.ExecuteAll(t, s.db, "insert into "+asideTable+` (id, created_at, summary, envelope) values (7, '2026-03-01 09:30:00',
		'{"topic":"labels","uuid":"a1","event_id":"event/a1","bytes":2,"error":"too large"}',
		'{"destination_topic":"labels","uuid":"a1","payload":"aGk=","metadata":{"event_id":"event/a1"}}')`)

	require.Regexp(t, `(?s)"Number": 7,\s+"Topic": "labels",\s+"UUID": "a1",\s+"EventID": "event/a1".*"Bytes": 2.*"Error": "too large"`,
		s.must(t, "status", "--json"))

	s.must(t, "resend", asideTable, "7")
	RequireForwarded(t, s.box, "a1")
}

func testNeedsItsTable(t *testing.T, s *topicService) {
	s.publish(t, goneTopic, "a1")
	dbtest.ExecuteAll(t, s.db, "drop table "+asideTable)

	_, err := outbox.New(t.Context(), s.db)
	require.ErrorIs(t, err, idempotency.ErrSetup)
	require.Regexp(t, asideTable+" does not exist.*write-migrations --outbox$", err)

	// The CLI may be newer than the service.
	require.Contains(t, s.must(t, "status"), "Nothing here needs you")
	require.Contains(t, s.refusal(t, "set-aside", defaultTable, s.first(t)), "run outbox.Migrate")
	s.must(t, "correct-outbox", defaultTable, s.first(t), "--to", "labels")

	Open(t, s.db)
	s.must(t, "set-aside", defaultTable, s.first(t))
}

func testDiscardsWhatIsSetAside(t *testing.T, s *topicService) {
	s.publish(t, goneTopic, "a1", "a2", "a3")
	number := s.first(t)
	s.must(t, "set-aside", defaultTable, "--topic", goneTopic)
	s.publish(t, goneTopic, "waiting")
	path := filepath.Join(t.TempDir(), "copy.json")

	require.Contains(t, s.must(t, "discard-outbox", asideTable, number), "deleted without being sent")
	s.must(t, "discard-outbox", asideTable, "--topic", goneTopic, "--save", path)

	require.Len(t, readSaved(t, path), 2)
	require.Zero(t, s.countAside(t))
	s.requireRows(t, 1, 0, 3)
}

// On MariaDB, the message fits into max_allowed_packet in base64, but not in hex.
// The log names an outbox with its schema, since it can't know which one the CLI will connect to.
func testAcceptsTheNameInTheLog(t *testing.T, s *topicService) {
	s.publish(t, goneTopic, "a1")
	number, schema := s.first(t), cmp.Or(s.schema, "main")+"."

	s.must(t, "set-aside", schema+defaultTable, number)
	require.Equal(t, 1, s.countAside(t))

	s.must(t, "resend", schema+asideTable, number)
	require.Zero(t, s.countAside(t))
}

func testMovesALargeMessage(t *testing.T, s *topicService) {
	payload := bytes.Repeat([]byte{0xff}, 7<<20)
	require.NoError(t, s.begin(t, goneTopic, payload, "a1").Commit())
	number := s.first(t)

	s.must(t, "set-aside", defaultTable, number)
	s.must(t, "resend", asideTable, number)
	s.must(t, "correct-outbox", defaultTable, s.first(t), payloadFile(t, "small"), "--to", "labels")

	if s.driver.Is("MySQL") {
		require.Zero(t, dbtest.SelectInt(t, s.db, "select size - length(envelope) from idempotency_outbox"))
	}
	broker := NewBroker()
	Forward(t, s.box, pickyBroker{broker})
	requireRepaired(t, broker.Next(t), "labels", "small")
}

// Neither the migration nor a repair may wait for a handler that has published and not committed.
func testRepairPassesAnOpenTransaction(t *testing.T, s *topicService) {
	dbtest.ExecuteAll(t, s.db, "drop table "+asideTable)
	s.publish(t, goneTopic, "a1")
	open := s.begin(t, goneTopic, nil, "open")
	s.publish(t, goneTopic, "a2")

	require.NoError(t, outbox.Migrate(t.Context(), s.db))
	s.must(t, "correct-outbox", defaultTable, "--topic", goneTopic, "--to", "labels")
	s.must(t, "set-aside", defaultTable, "--topic", "labels")
	s.must(t, "resend", asideTable, "--topic", "labels")

	require.NoError(t, open.Commit())
	RequireForwarded(t, s.box, "open", "a1", "a2")
}

func testRepairNamesMissingPrivileges(t *testing.T, s *topicService) {
	grant := s.useNewRole(t)
	s.publish(t, goneTopic, "a1")
	setAside := []string{"set-aside", defaultTable, s.first(t)}
	grant("update, delete on idempotency_outbox")
	grant("select on idempotency_parked")
	grant("select on idempotency_parked_name")

	lister, _ := s.store.(*sqlstore.Store)
	stats, err := lister.ListOutboxes(t.Context())
	require.NoError(t, err)
	require.True(t, stats[0].IsSetAsideUnreadable)
	require.Regexp(t, "(?s)incomplete.*"+asideTable+" can't be read", s.must(t, "status"))
	require.Contains(t, s.refusal(t, setAside...), "grant SELECT, INSERT and DELETE on "+asideTable)

	grant("select, insert, delete on " + asideTable)
	s.must(t, setAside...)

	require.Contains(t, s.refusal(t, "resend", asideTable, setAside[2]), "grant INSERT on idempotency_outbox")
	require.Equal(t, 1, s.countAside(t))
}

func testCopiesThePrivileges(t *testing.T, s *topicService) {
	grant := s.useNewRole(t)
	grant("insert, update, delete on idempotency_outbox")
	grant("usage on sequence idempotency_outbox_offset_seq")
	dbtest.ExecuteAll(t, s.db, "drop table "+asideTable)
	s.publish(t, goneTopic, "a1")
	number := s.first(t)

	require.NoError(t, outbox.Migrate(t.Context(), s.db))

	s.must(t, "set-aside", defaultTable, number)
	s.must(t, "resend", asideTable, number)
	RequireForwarded(t, s.box, "a1")
}

func testQuotesTheSchema(t *testing.T, s *topicService) {
	schema := s.schema + "$$'"
	dbtest.ExecuteAll(t, s.db, `create schema "`+schema+`"`, `create table "`+schema+`".idempotency_claim ()`)
	defer dbtest.ExecuteAll(t, s.db, `drop schema "`+schema+`" cascade`)

	Open(t, s.db, outbox.WithSchema(schema))

	require.Zero(t, dbtest.SelectInt(t, s.db, `select count(*) from "`+schema+`".`+asideTable))
}

func (s *topicService) limitPackets(t *testing.T, size int) {
	s.pool.Rewrite(strings.NewReplacer("@@max_allowed_packet", fmt.Sprint(size)).Replace)
	store, err := sqlstore.New(t.Context(), s.pool.DB, s.driver.Dialect, sqlstore.ForOperators())
	require.NoError(t, err)
	s.store = store
}

func testNamesThePacketLimit(t *testing.T, s *topicService) {
	s.publish(t, "labels", "a1")
	s.limitPackets(t, 10000)

	refusal := s.refusal(t, "correct-outbox", "--exact", defaultTable, s.first(t), payloadFile(t, strings.Repeat("x", 10000)))

	require.Contains(t, refusal, "max_allowed_packet; shorten the payload")

	// Each of these messages fits into a packet, but their page doesn't.
	for _, uuid := range Numbered("b", 5) {
		require.NoError(t, s.begin(t, goneTopic, make([]byte, 3000), uuid).Commit())
	}
	s.must(t, "correct-outbox", defaultTable, "--topic", goneTopic, "--to", "new")
	require.Contains(t, s.must(t, "discard-outbox", defaultTable, "--topic", "new"), "Discarded 5 messages")
}

// PostgreSQL compresses these messages, so the sizes that it lists are far too small.
func testLimitsBytesOfCompressedMessages(t *testing.T, s *topicService) {
	require.NoError(t, s.begin(t, goneTopic, make([]byte, 1200<<10), "a1", "a2", "a3").Commit())
	updates := s.pool.Count("^update ")

	s.must(t, "correct-outbox", defaultTable, "--topic", goneTopic, "--to", "new")

	require.EqualValues(t, 2, updates.Load())
}

func testWritesJSON(columnType string) func(t *testing.T, s *topicService) {
	return func(t *testing.T, s *topicService) {
		dbtest.ExecuteAll(t, s.db, "alter table idempotency_outbox alter payload type "+columnType+" using null")
		s.box = Open(t, s.db)
		s.publish(t, goneTopic, "a1")
		number := s.first(t)

		s.must(t, "correct-outbox", defaultTable, number, "--to", "labels")
		s.must(t, "set-aside", defaultTable, number)
		s.must(t, "resend", asideTable, number, payloadFile(t, "new"))

		broker := NewBroker()
		Forward(t, s.box, pickyBroker{broker})
		requireRepaired(t, broker.Next(t), "labels", "new")
	}
}

func testYieldsToAnErasure(t *testing.T, s *topicService) {
	s.publish(t, goneTopic, "erased", "a1")
	first := s.first(t)
	s.before(deleteStatement, func() { dbtest.ExecuteAll(t, s.db, `delete from idempotency_outbox where "offset" = `+first) })

	require.Contains(t, s.must(t, "set-aside", defaultTable, "--topic", goneTopic), "Set aside 1 message.")

	require.NotContains(t, s.must(t, "status"), "erased")
}

func testSetAsideKeepsTheLease(t *testing.T, s *topicService) {
	s.publish(t, "labels", "a1", "a2")
	first := s.first(t)
	s.forwardSlowly(t, NewBroker())

	s.must(t, "set-aside", defaultTable, first)

	require.Equal(t, first, fmt.Sprint(dbtest.SelectInt(t, s.db, "select metadata ->> 'batch' from idempotency_outbox")))
}

func testRepairRefusesMistakes(t *testing.T, s *topicService) {
	const payload = `{"id":1}`
	require.NoError(t, s.begin(t, "labels", []byte(payload), "a1", "a2").Commit())
	s.must(t, "set-aside", defaultTable, "2")

	for want, args := range map[string][]string{
		"pass a file with the new payload":        {"correct-outbox", defaultTable, "1"},
		"the same as before":                      {"correct-outbox", defaultTable, "1", payloadFile(t, "\ufeff"+payload+"\r\n")},
		"no longer valid JSON":                    {"correct-outbox", defaultTable, "1", payloadFile(t, `{"id":`), "--to", "other"},
		"the new payload is empty":                {"resend", asideTable, "2", payloadFile(t, "")},
		"no such file":                            {"resend", asideTable, "2", ""},
		"the new topic is empty":                  {"resend", asideTable, "--topic", "labels", "--to", " "},
		"invisible or invalid character":          {"correct-outbox", defaultTable, "1", "--to", "a\u200bb"},
		"longer than 1024 bytes":                  {"correct-outbox", defaultTable, "1", "--to", strings.Repeat("x", 1025)},
		"needs another flag":                      {"correct-outbox", defaultTable, "--topic", "labels"},
		"doesn't take --to":                       {"set-aside", defaultTable, "1", "--to", "other"},
		"can be resent, from " + asideTable:       {"resend", defaultTable, "2"},
		"idempotency resend " + asideTable + " 2": {"correct-outbox", asideTable, "2", "--to", "other"},
		"already set aside":                       {"set-aside", asideTable, "--topic", "labels"},
		"has to match exactly":                    {"resend", asideTable, "--topic", "Labels"},
		"no outbox named":                         {"resend", "x_aside", "--topic", "labels"},
	} {
		require.Contains(t, s.refusal(t, args...), want)
	}

	require.Equal(t, 1, s.countAside(t))
	require.Equal(t, 1, dbtest.SelectInt(t, s.db, "select count(*) from idempotency_change"))
}
