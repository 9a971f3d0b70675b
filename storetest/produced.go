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

// producedTests check that the messages a handler returns are stored with its claim until they're
// deleted.
var producedTests = []testCase{
	{name: "DuplicateReturnsThem", run: testProduced},
	{name: "OrderIsKept", run: testProducedOrder},
	{name: "CallerOwnsThem", run: testProducedOwnership},
	{name: "RollbackDropsThem", run: testProducedRollback},
	{name: "DeleteKeepsTheClaims", run: testDeleteProduced},
	{name: "DeleteFromManyInstances", run: testConcurrentDeletes},
}

func testProduced(t *testing.T, s *suite) {
	produced := []*message.Message{
		newMessage("1", []byte("payload"), message.Metadata{"event_id": "1", "type": "LabelCreated"}),
		newMessage("nothing", nil, nil),
		newMessage("empty", []byte{}, message.Metadata{}),
		newMessage("same", []byte("twice"), nil),
		newMessage("same", []byte("twice"), nil),
		newMessage("binary", []byte("\x00\xff\xfe'\\"), message.Metadata{
			"":         "",
			"a":        "\x00\xff",
			"\xff\x00": "b",
			"<&>":      "\u2028",
			"quote\"":  `\`,
		}),
		newMessage("large", bytes.Repeat([]byte("0123456789abcdef"), 1<<16), nil), // 1 MiB
	}

	s.process(t, claimOf("1"), produced...)
	s.process(t, claimOf("2"))

	requireSameMessages(t, produced, s.requireDuplicate(t, claimOf("1")).Produced)
	require.Empty(t, s.requireDuplicate(t, claimOf("2")).Produced)
}

func testProducedOrder(t *testing.T, s *suite) {
	const (
		count = 1000
		prime = 7919
	)

	var produced []*message.Message
	for i := range count {
		// Multiplying by a prime shuffles the UUIDs, so a store can't pass by sorting on them.
		uuid := fmt.Sprint(i * prime % count)
		produced = append(produced, newMessage(uuid, []byte(fmt.Sprint(i)), nil))
	}

	s.process(t, claimOf("1"), produced...)

	requireSameMessages(t, produced, s.requireDuplicate(t, claimOf("1")).Produced)
}

// testProducedOwnership checks that the store doesn't share memory with the messages that it
// receives or returns.
func testProducedOwnership(t *testing.T, s *suite) {
	original := newMessage("1", []byte("payload"), message.Metadata{"a": "b"})
	s.process(t, claimOf("1"), original)
	want := []*message.Message{newMessage("1", []byte("payload"), message.Metadata{"a": "b"})}
	change := func(msg *message.Message) {
		msg.UUID = "x"
		msg.Payload[0] = 'x'
		msg.Metadata.Set("a", "x")
		msg.Ack()
	}

	change(original)
	first := s.requireDuplicate(t, claimOf("1")).Produced
	requireSameMessages(t, want, first)

	change(first[0])
	second := s.requireDuplicate(t, claimOf("1")).Produced
	requireSameMessages(t, want, second)

	select {
	case <-second[0].Acked():
		require.FailNow(t, "Claim returned a message that's already acked; records must not share a message or its ack state")
	default:
	}
}

// testProducedRollback checks that failed attempts leave no messages behind. A store only receives
// messages in Commit, so the attempt that has some needs [Backend.Abort] to make it roll back.
func testProducedRollback(t *testing.T, s *suite) {
	rolledBack := s.requireNew(t, claimOf("1"))
	require.NoError(t, rolledBack.Rollback(timeoutCtx(t)))

	if s.Abort != nil {
		tx := s.requireNew(t, claimOf("1"))
		require.NoError(t, s.Abort(timeoutCtx(t), tx.Raw()))
		require.Error(t, tx.Commit(timeoutCtx(t), []*message.Message{newMessage("dropped", nil, nil)}))
	}

	s.process(t, claimOf("1"))

	require.Empty(t, s.requireDuplicate(t, claimOf("1")).Produced)
}

func testDeleteProduced(t *testing.T, s *suite) {
	var claimed []idempotency.Key
	for i := range 20 {
		claim := claimOf(fmt.Sprintf(`%d <&> "\ é`, i))
		claimed = append(claimed, claim.Key, claim.Key) // DeleteProduced must accept repeated keys.
		s.process(t, claim, newMessage("a", nil, nil), newMessage("b", nil, nil))
	}
	s.process(t, claimOf("kept"), newMessage("c", nil, nil))
	keys := append([]idempotency.Key{claimOf("never claimed").Key}, claimed...)

	require.NoError(t, s.Store.DeleteProduced(timeoutCtx(t), nil))
	require.NoError(t, s.Store.DeleteProduced(timeoutCtx(t), keys))
	require.NoError(t, s.Store.DeleteProduced(timeoutCtx(t), keys),
		"DeleteProduced must succeed if the messages have already been deleted")

	for _, key := range claimed {
		require.Empty(t, s.requireDuplicate(t, idempotency.Claim{Key: key}).Produced)
	}
	require.Len(t, s.requireDuplicate(t, claimOf("kept")).Produced, 1)
}

// testConcurrentDeletes has several instances delete the same messages in opposite orders while
// more events are being processed.
func testConcurrentDeletes(t *testing.T, s *suite) {
	const (
		events    = 50
		instances = 8
	)

	laterClaim := func(i int) idempotency.Claim {
		return claimOf(fmt.Sprintf("more %d", i))
	}

	var keys []idempotency.Key
	for i := range events {
		keys = append(keys, claimOf(fmt.Sprint(i)).Key)
		s.process(t, claimOf(fmt.Sprint(i)), newMessage("a", nil, nil))
	}
	reversed := slices.Clone(keys)
	slices.Reverse(reversed)

	ctx := timeoutCtx(t)
	errs := make([]error, instances)
	var workers sync.WaitGroup
	for i := range instances {
		order := keys
		if i%2 == 1 {
			order = reversed
		}
		workers.Go(func() {
			errs[i] = s.Store.DeleteProduced(ctx, order)
		})
	}
	for i := range events {
		s.process(t, laterClaim(i), newMessage("a", nil, nil))
	}
	workers.Wait()

	for _, err := range errs {
		require.NoError(t, err)
	}
	for i := range events {
		require.Empty(t, s.requireDuplicate(t, claimOf(fmt.Sprint(i))).Produced)
		require.Len(t, s.requireDuplicate(t, laterClaim(i)).Produced, 1)
	}
}

// requireSameMessages checks that two lists have the same messages in the same order. It doesn't
// distinguish between nil and empty payloads or metadata.
func requireSameMessages(t *testing.T, want, got []*message.Message) {
	t.Helper()

	require.Len(t, got, len(want), "Record.Produced must contain every message passed to Commit, and no others")
	for i := range want {
		require.Equal(t, want[i].UUID, got[i].UUID, "Record.Produced[%d] has the wrong UUID", i)
		require.True(t, bytes.Equal(want[i].Payload, got[i].Payload), "Record.Produced[%d] has the wrong payload", i)
		require.Len(t, got[i].Metadata, len(want[i].Metadata),
			"Record.Produced[%d] has the wrong number of metadata keys", i)
		for name, value := range want[i].Metadata {
			require.Equal(t, value, got[i].Metadata[name], "wrong value for metadata %q in Record.Produced[%d]", name, i)
		}
	}
}
