package storetest

import (
	"bytes"
	"fmt"
	"slices"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

var producedTests = []test{
	{"DuplicateReturnsThem", testProduced},
	{"OrderIsKept", testProducedOrder},
	{"CallerOwnsThem", testProducedOwnership},
	{"RollbackDropsThem", testProducedRollback},
	{"DeleteKeepsTheClaims", testDeleteProduced},
	{"DeleteFromManyInstances", testDeleteAtOnce},
}

func newMessage(uuid string, payload []byte, metadata message.Metadata) *message.Message {
	msg := message.NewMessage(uuid, payload)
	msg.Metadata = metadata
	return msg
}

// newMessages returns n messages that differ.
func newMessages(n int) []*message.Message {
	messages := make([]*message.Message, n)
	for i := range messages {
		messages[i] = newMessage(fmt.Sprint(i), []byte("payload"), message.Metadata{"number": fmt.Sprint(i)})
	}
	return messages
}

func requireSame(t *testing.T, want, got []*message.Message) {
	t.Helper()
	require.Len(t, got, len(want), "returned messages of the record")
	for i := range want {
		require.Equal(t, want[i].UUID, got[i].UUID, "UUID of returned message %d", i)
		require.True(t, bytes.Equal(want[i].Payload, got[i].Payload), "payload of returned message %d", i)
		require.Len(t, got[i].Metadata, len(want[i].Metadata), "metadata of returned message %d", i)
		for name, value := range want[i].Metadata {
			require.Equal(t, value, got[i].Metadata[name], "metadata %q of returned message %d", name, i)
		}
	}
}

func testProduced(t *testing.T, s *suite) {
	produced := []*message.Message{
		newMessage("1", []byte("payload"), message.Metadata{"event_id": "1", "type": "LabelCreated"}),
		newMessage("nothing", nil, nil),
		newMessage("empty", []byte{}, message.Metadata{}),
		newMessage("same", []byte("twice"), nil),
		newMessage("same", []byte("twice"), nil),
		newMessage("binary", []byte("\x00\xff\xfe'\\"), message.Metadata{"": "", "a": "\x00\xff", "\xff\x00": "b", "<&>": "\u2028", "quote\"": `\`}),
		// This payload has 1 MiB.
		newMessage("large", bytes.Repeat([]byte("0123456789abcdef"), 1<<16), nil),
	}

	s.process(t, claimOf("1"), produced...)
	s.process(t, claimOf("2"))

	requireSame(t, produced, s.requireDuplicate(t, claimOf("1")).Produced)
	require.Empty(t, s.requireDuplicate(t, claimOf("2")).Produced)
}

func testProducedOrder(t *testing.T, s *suite) {
	var produced []*message.Message
	for i := range 1000 {
		produced = append(produced, newMessage(fmt.Sprint(i*7919%1000), []byte(fmt.Sprint(i)), nil))
	}

	s.process(t, claimOf("1"), produced...)

	requireSame(t, produced, s.requireDuplicate(t, claimOf("1")).Produced)
}

func testProducedOwnership(t *testing.T, s *suite) {
	original := newMessage("1", []byte("payload"), message.Metadata{"a": "b"})
	s.process(t, claimOf("1"), original)
	want := []*message.Message{newMessage("1", []byte("payload"), message.Metadata{"a": "b"})}
	change := func(msg *message.Message) {
		msg.UUID, msg.Payload[0] = "x", 'x'
		msg.Metadata.Set("a", "x")
		msg.Ack()
	}

	change(original)
	first := s.requireDuplicate(t, claimOf("1")).Produced
	requireSame(t, want, first)
	change(first[0])
	second := s.requireDuplicate(t, claimOf("1")).Produced
	requireSame(t, want, second)

	select {
	case <-second[0].Acked():
		require.FailNow(t, "records share a message")
	default:
	}
}

func testProducedRollback(t *testing.T, s *suite) {
	require.NoError(t, s.requireNew(t, claimOf("1")).Rollback(bounded(t)))
	if s.Abort != nil {
		tx := s.requireNew(t, claimOf("1"))
		require.NoError(t, s.Abort(bounded(t), tx.Raw()))
		require.Error(t, tx.Commit(bounded(t), []*message.Message{newMessage("dropped", nil, nil)}))
	}

	s.process(t, claimOf("1"))

	require.Empty(t, s.requireDuplicate(t, claimOf("1")).Produced)
}

func testDeleteProduced(t *testing.T, s *suite) {
	keys := []idempotency.Key{claimOf("never claimed").Key}
	for i := range 20 {
		c := claimOf(fmt.Sprintf(`%d <&> "\ é`, i))
		// A key may occur twice.
		keys = append(keys, c.Key, c.Key)
		s.process(t, c, newMessage("a", nil, nil), newMessage("b", nil, nil))
	}
	s.process(t, claimOf("kept"), newMessage("c", nil, nil))

	require.NoError(t, s.Store.DeleteProduced(bounded(t), nil))
	require.NoError(t, s.Store.DeleteProduced(bounded(t), keys))
	require.NoError(t, s.Store.DeleteProduced(bounded(t), keys), "messages that are gone may be deleted again")

	for _, key := range keys[1:] {
		require.Empty(t, s.requireDuplicate(t, idempotency.Claim{Key: key}).Produced)
	}
	require.Len(t, s.requireDuplicate(t, claimOf("kept")).Produced, 1)
}

// testDeleteAtOnce deletes the same messages in different orders while more events are processed.
func testDeleteAtOnce(t *testing.T, s *suite) {
	const n = 50
	var keys []idempotency.Key
	for i := range n {
		keys = append(keys, claimOf(fmt.Sprint(i)).Key)
		s.process(t, claimOf(fmt.Sprint(i)), newMessage("a", nil, nil))
	}
	reversed := slices.Clone(keys)
	slices.Reverse(reversed)

	ctx := bounded(t)
	errs := make([]error, 8)
	var workers sync.WaitGroup
	for i := range errs {
		workers.Go(func() { errs[i] = s.Store.DeleteProduced(ctx, [][]idempotency.Key{keys, reversed}[i%2]) })
	}
	for i := range n {
		s.process(t, claimOf(fmt.Sprintf("more %d", i)), newMessage("a", nil, nil))
	}
	workers.Wait()

	for _, err := range errs {
		require.NoError(t, err)
	}
	for i := range n {
		require.Empty(t, s.requireDuplicate(t, claimOf(fmt.Sprint(i))).Produced)
		require.Len(t, s.requireDuplicate(t, claimOf(fmt.Sprintf("more %d", i))).Produced, 1)
	}
}
