package idempotency_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// returning makes a handler that returns messages.
func returning(produced ...*message.Message) message.HandlerFunc {
	return writeThen(func(*message.Message) ([]*message.Message, error) { return produced, nil })
}

// stored returns the messages that are stored for event 1.
func (b *bundle) stored(t *testing.T) []*message.Message {
	t.Helper()
	record, err := b.store.Lookup(t.Context(), idempotency.Key{SubscriberID: "shipping", EventID: "1"})
	require.NoError(t, err)
	require.NotNil(t, record)
	return record.Produced
}

func TestProduced(t *testing.T) {
	t.Parallel()

	inBubble(t, "AreTheSameForADuplicateUntilTheyArePublished", func(t *testing.T) {
		b := setup(t, subscriber)
		headers := message.Metadata{"tenant": "a"}
		one, two := label(""), label("2")
		one.Metadata, two.Metadata = headers, headers
		handle := b.Middleware.Middleware(returning(one, two))

		msg := order("1")
		first, err := handle(msg)
		require.NoError(t, err)
		msg.Nack() // the router could not publish
		wait(time.Second)
		second, err := handle(order("1"))

		require.NoError(t, err)
		require.Len(t, second, 2)
		for i := range first {
			require.True(t, first[i].Equals(second[i]))
			require.NotEmpty(t, second[i].UUID)
		}
		require.Equal(t, message.Metadata{"tenant": "a"}, headers, "the map is not ours")
		require.Equal(t, 2, b.observed()[1].Produced)
	})

	inBubble(t, "AreDeletedAfterTheAck", func(t *testing.T) {
		b := setup(t, subscriber)
		handle := b.Middleware.Middleware(returning(label("1")))
		msg := order("1")
		_, err := handle(msg)
		require.NoError(t, err)
		wait(time.Minute)
		require.Len(t, b.stored(t), 1, "not before")

		msg.Ack()
		produced, err := handle(order("1")) // at once
		require.NoError(t, err)
		require.Empty(t, produced)

		wait(time.Second)
		require.Empty(t, b.stored(t))
	})

	inBubble(t, "AreDeletedAlthoughAConflictComesMeanwhile", func(t *testing.T) {
		b := setup(t, subscriber)
		handle := b.Middleware.Middleware(returning(label("1")))
		msg := order("1")
		_, err := handle(msg)
		require.NoError(t, err)
		msg.Ack()

		other := order("1")
		other.Payload = []byte("other")
		_, err = handle(other)
		require.ErrorIs(t, err, idempotency.ErrConflict)
		other.Nack()

		wait(time.Second)
		require.Empty(t, b.stored(t))
	})

	inBubble(t, "AreDeletedInBatchesOnceTheDatabaseIsBack", func(t *testing.T) {
		b := setup(t, subscriber)
		var batches []int
		recovery := time.Now().Add(time.Minute)
		b.store.delete = func(keys []idempotency.Key) error {
			if time.Now().Before(recovery) {
				return errDown
			}
			batches = append(batches, len(keys))
			return nil
		}
		handle := b.Middleware.Middleware(returning(label("1")))
		for i := range 1200 {
			msg := order(fmt.Sprint(i))
			_, err := handle(msg)
			require.NoError(t, err)
			msg.Ack()
		}

		wait(2 * time.Minute)

		require.Equal(t, []int{500, 500, 200}, batches)
		require.Equal(t, []string{"error: published messages are still stored because they couldn't be deleted from the database; retrying until the deletion succeeds: database is down"}, b.logs.All())
	})

	inBubble(t, "AreNotReturnedToADuplicateThatReadThemBeforeTheyWereDeleted", func(t *testing.T) {
		b := setup(t, subscriber)
		handle := b.Middleware.Middleware(returning(label("1")))
		msg := order("1")
		_, err := handle(msg)
		require.NoError(t, err)
		deleted := make(chan struct{})
		b.store.delete = func([]idempotency.Key) error { close(deleted); return nil }
		b.store.claimed = func() { <-deleted; synctest.Wait() }
		msg.Ack()

		produced, err := handle(order("1"))

		require.NoError(t, err)
		require.Empty(t, produced)
	})

	inBubble(t, "StayStoredAfterAnEarlyAck", func(t *testing.T) {
		b := setup(t, subscriber)

		_, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			msg.Ack() // it does not show that the router has published
			return []*message.Message{label("1")}, nil
		})(order("1"))

		require.NoError(t, err)
		wait(time.Minute)
		require.Len(t, b.stored(t), 1)
	})

	inBubble(t, "OutliveTheContextOfTheHandler", func(t *testing.T) {
		b := setup(t, subscriber)
		type traceKey struct{}
		ctx, cancel := context.WithCancel(t.Context())
		msg := order("1")
		msg.SetContext(ctx)

		produced, err := b.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			out := label("1")
			out.SetContext(context.WithValue(msg.Context(), traceKey{}, "span"))
			return []*message.Message{out}, nil
		})(msg)
		cancel()

		require.NoError(t, err)
		require.NoError(t, produced[0].Context().Err())
		require.Equal(t, "span", produced[0].Context().Value(traceKey{}))
		_, err = idempotency.TxFromContext[writer](produced[0].Context())
		require.ErrorIs(t, err, idempotency.ErrTxEnded)
	})

	inBubble(t, "MayBeTheMessageItself", func(t *testing.T) {
		b := setup(t, subscriber)

		for range 2 {
			produced, err := b.Middleware.Middleware(message.PassthroughHandler)(order("1"))
			require.NoError(t, err)
			require.Len(t, produced, 1)
			require.True(t, produced[0].Equals(order("1")))
		}
	})

	inBubble(t, "AreRefusedBeforeTheCommit", func(t *testing.T) {
		copied := func(uuid string) *message.Message {
			msg := label(uuid)
			msg.Metadata = order("1").Metadata
			return msg
		}
		bigHeader := label("1")
		bigHeader.Metadata.Set("x", strings.Repeat("x", 64<<20))
		for want, produced := range map[string][]*message.Message{
			"handler returned a nil message at index 1":                                    {label("1"), nil},
			"handler returned 10001 messages, but the limit is 10000":                      slices.Repeat([]*message.Message{label("1")}, 10_001),
			"handler returned messages totaling 67108865 bytes, but the limit is 67108864": {message.NewMessage("1", bytes.Repeat([]byte("x"), 64<<20+1))},
			"handler returned messages totaling 67108870 bytes":                            {bigHeader},
			"returned message 0 has an invalid UUID: the value is 256 bytes long":          {label(strings.Repeat("x", 256))},
			"returned message 0 has an invalid UUID: the value contains a NUL byte":        {label("a\x00")},
			"returned messages 0 and 2 have the same event ID \"1\"":                       {copied("a"), label("b"), copied("c")},
			"returned messages 0 and 1 have the same event ID \"label\", ":                 {label("label"), label("label")},
		} {
			b := setup(t, subscriber, idempotency.WithRetries(0))

			out, err := b.Middleware.Middleware(returning(produced...))(order("1"))

			require.ErrorIs(t, err, idempotency.ErrRolledBack)
			require.ErrorContains(t, err, want)
			require.Nil(t, out)
			require.Empty(t, b.store.Effects())
			require.Equal(t, []idempotency.Outcome{idempotency.Failed}, b.outcomes())
		}
	})

	// Nobody but the publisher of Install knows why.
	inBubble(t, "AreGivenUpAfterManyComebacksWithoutInstall", func(t *testing.T) {
		b := setup(t, subscriber)
		handle := b.Middleware.Middleware(returning(label("1")))
		began := time.Now()
		deliver := func() error {
			msg := order("1")
			_, err := handle(msg)
			msg.Nack()
			return err
		}

		redeliveries := 0
		for ; deliver() == nil; redeliveries++ {
		}

		require.InDelta(t, 200, redeliveries, 1)
		require.InDelta(t, 12*time.Minute, time.Since(began), float64(time.Minute))
		require.Len(t, b.stored(t), 1)
		require.NoError(t, deliver(), "without a dead-letter queue it goes on trying")
	})
}
