package outboxtest

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// largePayload is just enough for commands to leave a message's payload in the database.
const largePayload = 800 << 10

func randomBytes(size int) []byte {
	data := make([]byte, size)
	_, _ = rand.Read(data)
	return data
}

func (s *topicService) storeWithNote(t *testing.T, payload []byte, note string) error {
	tx, err := s.db.BeginTx(t.Context(), nil)
	require.NoError(t, err)

	msg := message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "a1", payload)
	msg.Metadata = message.Metadata{"event_id": "event/a1", "note": note}
	if err := s.box.Publish(goneTopic, msg); err != nil {
		require.NoError(t, tx.Rollback())
		return err
	}
	return tx.Commit()
}

// requireRepairable takes the outbox's only message through each command, and then discards it.
func (s *topicService) requireRepairable(t *testing.T, payload []byte, note string) {
	t.Helper()
	number := s.first(t)

	require.Regexp(t, fmt.Sprintf(`"EventID": "event/a1",\s+"StoredAt": .*\s+"Bytes": %d,`, len(payload)), s.must(t, "status", "--json"))
	s.must(t, "correct-outbox", defaultTable, number, "--to", "second")
	s.must(t, "correct-outbox", defaultTable, "--topic", "second", "--to", "third")
	s.must(t, "set-aside", defaultTable, number)
	s.must(t, "resend", asideTable, "--topic", "third", "--to", "fourth")
	s.must(t, "set-aside", defaultTable, "--topic", "fourth")
	s.must(t, "resend", asideTable, fmt.Sprint(dbtest.SelectInt(t, s.db, "select id from "+asideTable)))

	var exported []struct{ Outbox outboxes.Message }
	require.NoError(t, json.Unmarshal([]byte(s.must(t, "outbox", defaultTable, "--json")), &exported))
	msg := exported[0].Outbox
	require.Equal(t, "fourth", msg.Topic)
	require.True(t, string(payload) == string(msg.Payload), "the payload has changed") //nolint:testifylint // A diff would be huge.
	require.Len(t, msg.Metadata["note"], len(note))

	s.must(t, "discard-outbox", defaultTable, s.first(t))
}

// A message with large metadata has no outline.
func testRepairsLargeMessages(t *testing.T, s *topicService) {
	for _, size := range []struct{ payload, note int }{{largePayload + 1, 0}, {0, 1 << 20}} {
		payload, note := randomBytes(size.payload), strings.Repeat("n", size.note)
		require.NoError(t, s.storeWithNote(t, payload, note))

		s.requireRepairable(t, payload, note)
	}
}

// PostgreSQL reformats and reorders jsonb.
func testRepairsLargeJSONB(t *testing.T, s *topicService) {
	dbtest.ExecuteAll(t, s.db, "alter table idempotency_outbox alter payload type jsonb using null")
	s.box = Open(t, s.db)
	payload := randomBytes(largePayload)
	require.NoError(t, s.storeWithNote(t, payload, "é"))

	s.requireRepairable(t, payload, "é")
}

// The outbox sends an envelope in base64, so it stores up to three quarters of the limit.
func testRepairsAtThePacketLimit(t *testing.T, s *topicService) {
	payload := randomBytes(largePayload)
	require.NoError(t, s.storeWithNote(t, payload, ""))
	size := dbtest.SelectInt(t, s.db, "select size from idempotency_outbox")

	s.limitPackets(t, size)
	require.Contains(t, s.refusal(t, "correct-outbox", defaultTable, s.first(t), "--to", "a longer name than before"), "max_allowed_packet")

	s.limitPackets(t, size*4/3)
	s.requireRepairable(t, payload, "")
}

func testLargeMessageTakesItsTime(t *testing.T, s *topicService) {
	payload := randomBytes(largePayload)
	require.NoError(t, s.storeWithNote(t, payload, ""))
	const touchesEnvelope = `(?s)substr\(|, (envelope|payload), |^(/\*.*\*/ )?(with gone as \()?delete |insert into \S*outbox`
	s.pool.On(touchesEnvelope, func(statement string) string {
		<-time.After(time.Hour)
		return statement
	})

	s.requireRepairable(t, payload, "")

	require.NoError(t, s.storeWithNote(t, payload, ""))
	require.Contains(t, s.must(t, "outbox", defaultTable), "event/a1")
	s.must(t, "discard-outbox", defaultTable, "--topic", goneTopic, "--save", filepath.Join(t.TempDir(), "copy.json"))
}

func testLargeMessageWaitsBrieflyForALock(t *testing.T, s *topicService) {
	require.NoError(t, s.storeWithNote(t, randomBytes(largePayload), ""))
	number := s.first(t)
	s.pool.On(`begin immediate|^select id from .* for update`, func(statement string) string {
		<-time.After(time.Minute)
		return statement
	})

	for _, command := range []string{"set-aside", "discard-outbox"} {
		require.Contains(t, s.refusal(t, command, defaultTable, number), "check for a locked table")
	}
}

func testYieldsToACorrectionInTheMiddle(t *testing.T, s *topicService) {
	other := &topicService{store: s.store, atPrompt: func() {}}
	half := strings.Repeat("x", largePayload/2)
	require.NoError(t, s.storeWithNote(t, []byte(half+"a"+half), ""))
	number := s.first(t)

	s.atPrompt = func() { other.must(t, "correct-outbox", defaultTable, number, payloadFile(t, half+"b"+half)) }

	require.Contains(t, s.refusal(t, "correct-outbox", defaultTable, number, payloadFile(t, "mine")), "changed")
}

// While the message is being copied, a forwarder must be able to take its lock, but a correction
// must wait, or it would be lost.
func testCopiesBeforeItLocks(t *testing.T, s *topicService) {
	require.NoError(t, s.storeWithNote(t, randomBytes(largePayload), ""))
	number := s.first(t)
	isFree := func(table string) bool {
		return dbtest.SelectInt(t, s.db, "select pg_try_advisory_xact_lock(hashtextextended('"+s.schema+"."+table+"', 0))::int") == 1
	}
	var free []bool
	s.pool.On(`^update |^insert into \S*_aside`, func(statement string) string {
		free = append(free, isFree(defaultTable), isFree(asideTable))
		return statement
	})

	s.must(t, "correct-outbox", defaultTable, number, "--to", "labels")
	s.must(t, "set-aside", defaultTable, number)

	require.Equal(t, []bool{false, false, true, false}, free)
}

func testLargeMessageLeavesBeforeItIsCopied(t *testing.T, s *topicService) {
	require.NoError(t, s.storeWithNote(t, randomBytes(largePayload), ""))
	s.before(`^insert into \S*_aside`, func() { RequireForwarded(t, s.box, "a1")() })

	require.Contains(t, s.must(t, "set-aside", defaultTable, "--topic", goneTopic), "Set aside 0 messages")
}
