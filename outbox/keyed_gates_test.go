package outbox

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/sarama"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

func TestGateBlamesOnlyAMessageThatWasAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var gates topicGates
		enterTopic := func(topic string, goesAlone bool) gatePass {
			pass, ok := gates.enter(topic, goesAlone)
			require.True(t, ok)
			return pass
		}
		enter := func() gatePass { return enterTopic("labels", false) }
		isShared := func(pass gatePass) bool { return gates.leave(pass, sarama.ErrMessageSizeTooLarge) }

		first, second, third := enter(), enter(), enter()
		require.False(t, gates.leave(third, errors.New("no leader")))
		require.False(t, isShared(enterTopic("invoices", false)))
		require.True(t, isShared(first))
		require.True(t, isShared(second))

		// The limit is now one, so the second call only begins once the first is overdue.
		began := time.Now()
		first, second = enter(), enter()
		require.Equal(t, gatePatience, time.Since(began))
		require.True(t, isShared(first))
		require.True(t, isShared(second))

		require.False(t, isShared(enter()))
		require.Empty(t, gates.byTopic)

		// A call that hangs mustn't keep a bad message from ever being reported.
		enter()
		require.False(t, isShared(enterTopic("labels", true)))
	})
}

func TestGateWidensAgain(t *testing.T) {
	t.Parallel()
	gate := topicGate{limit: 3, limitedAt: time.Now().Add(-time.Hour)}

	require.Equal(t, multiplexedSenders, gate.currentLimit())
}

// If the key's new queue were forgotten, a third one could overtake it.
func TestFinishedQueueLeavesItsSuccessorAlone(t *testing.T) {
	t.Parallel()
	idx := newIndex()
	successor := idx.add(1, dialect.Message{})
	idx.ready = append(idx.ready, &keyQueue{keyHash: 1})

	idx.pruneReady()

	require.Same(t, successor, idx.queues[1])
}
