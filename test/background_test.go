package idempotency_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// leave stores a message as an instance does that dies after its commit.
func (b *bundle) leave(t *testing.T, subscriberID, eventID string) {
	t.Helper()
	tx, _, err := b.store.Claim(t.Context(), idempotency.Claim{SubscriberID: subscriberID, EventID: eventID, Topic: "orders"})
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), []*message.Message{label(subscriberID + " " + eventID)}))
}

func TestRecovery(t *testing.T) {
	t.Parallel()
	start := func(t *testing.T, b *bundle, labels message.Publisher, handler message.HandlerFunc) *router {
		t.Helper()
		b.leave(t, "shipping", "old")
		wait(time.Hour)
		r := newRouter(t)
		b.Install(r.Router)
		r.AddHandler("shipping", "orders", r.channel, "labels", labels, handler)
		r.start(t)
		return r
	}
	slowly := func(msg *message.Message) error {
		if msg.UUID == "shipping old" {
			<-time.After(20 * time.Second)
		}
		return nil
	}

	inBubble(t, "UsesThePublisherOfEachQuietHandler", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		topics := map[string]*topic{"a": {}, "b": {}, "c": {}}
		for name, publisher := range topics {
			b.leave(t, name, "old")
			r.AddHandler(name, "orders", r.channel, "labels", publisher, createLabel)
			b.Install(r.Router, name)
		}
		r.AddHandler("none", "orders", r.channel, "", nil, createLabel)
		b.Install(r.Router, "none")
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(time.Hour)

		for name, publisher := range topics {
			require.Equal(t, []string{name + " old"}, publisher.uuids())
		}
		require.Empty(t, b.logs.All())
	})

	inBubble(t, "DelaysNoAck", func(t *testing.T) {
		b, r, msg := setup(t), newRouter(t), order("1")
		b.leave(t, "shipping", "old")
		wait(time.Hour)
		b.Install(r.Router)
		r.AddHandler("shipping", "orders", broker{msg}, "labels", unlocked(slowly), createLabelFor)
		r.start(t)

		wait(time.Second)
		isAcked := !msg.Nack()
		wait(time.Minute)

		require.True(t, isAcked)
	})

	inBubble(t, "IsNotRepeatedByADuplicateMeanwhile", func(t *testing.T) {
		var published atomic.Int64
		r := start(t, setup(t), unlocked(func(msg *message.Message) error { published.Add(1); return slowly(msg) }), createLabel)

		r.publish(t, "orders", order("1"), order("old"))
		wait(time.Hour)

		require.EqualValues(t, 1, published.Load())
	})

	inBubble(t, "KeepsMessagesUntilTheirPublishSucceeds", func(t *testing.T) {
		b, end := setup(t), time.Now().Add(70*time.Minute)
		labels := &topic{publish: func(*message.Message) error {
			if time.Now().Before(end) {
				return errDown
			}
			return nil
		}}
		r := start(t, b, labels, createLabel)

		r.publish(t, "orders", order("1"))
		wait(time.Hour)

		require.Equal(t, []string{"shipping old"}, labels.uuids())
		require.Len(t, b.logs.All(), 1)
	})

	inBubble(t, "LogsOnceThatAHandlerHasNoEventYet", func(t *testing.T) {
		b := setup(t)
		start(t, b, &topic{}, createLabel)

		wait(time.Hour)

		require.Len(t, b.logs.All(), 1)
		require.Contains(t, b.logs.All()[0], "send the handler any event")
	})
}

// unlocked is a publisher whose calls may overlap.
type unlocked func(msg *message.Message) error

func (p unlocked) Publish(_ string, messages ...*message.Message) error { return p(messages[0]) }
func (unlocked) Close() error                                           { return nil }

// panickingStore panics in each background job, but deletes at the second try.
type panickingStore struct {
	*idempotencytest.MemStore
	deletions atomic.Int64
}

func (s *panickingStore) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	if s.deletions.Add(1) == 1 {
		panic("in deletion")
	}
	return s.MemStore.DeleteProduced(ctx, keys)
}

func (*panickingStore) Purge(context.Context, string, time.Duration) (int64, error) {
	panic("in purge")
}

func (*panickingStore) Unpublished(context.Context, string, time.Duration, int) ([]idempotency.UnpublishedEvent, error) {
	panic("in recovery")
}

func TestBackgroundJobsLogPanicsOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r, logs := newRouter(t), &logtest.Log{}
		m, err := idempotency.New(&panickingStore{MemStore: idempotencytest.NewMemStore()}, idempotency.WithSubscriberPrefix(""), idempotency.WithRetention(time.Hour), idempotency.WithLogger(logs.Brief()))
		require.NoError(t, err)
		m.Install(r.Router)
		r.AddHandler("shipping", "orders", r.channel, "labels", &topic{}, createLabelFor)
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(30 * time.Minute)

		for _, job := range []string{"deletion", "purge", "recovery"} {
			require.Equal(t, 1, strings.Count(fmt.Sprint(logs.All()), "panic: in "+job), job)
		}
	})
}
