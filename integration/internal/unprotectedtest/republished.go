package unprotectedtest

import (
	"errors"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// This file has the scenarios of handlers that publish their event again in order to retry it later.

// addRepublishing adds a handler that publishes a changed copy of each event to its own topic.
func (p publishing) addRepublishing(name string, change func(again *message.Message)) {
	p.AddConsumerHandler(name, name, p.broker, func(msg *message.Message) error {
		again := msg.CopyWithContext()
		change(again)
		return p.publisher.Publish(name, again)
	})
}

// returnCopies has the outbox forward its messages, and gives them to another instance whose handlers
// do nothing. It returns the handler of each message that the instance has rejected as a conflict.
func (p publishing) returnCopies(opts ...idempotency.Option) []string {
	var mu sync.Mutex
	var rejectedBy []string
	other := newService(p.t, p.db.store, opts...)
	other.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if _, err := next(msg); !errors.Is(err, idempotency.ErrConflict) {
				return nil, err
			}
			mu.Lock()
			defer mu.Unlock()
			rejectedBy = append(rejectedBy, message.HandlerNameFromCtx(msg.Context()))
			return nil, nil
		}
	})
	for name := range p.Handlers() {
		other.AddConsumerHandler(name, name, other.broker, func(*message.Message) error { return nil })
	}
	other.start()

	forwarder, err := outbox.NewPublisher(p.t.Context(), p.db.Pool, other.broker)
	require.NoError(p.t, err)
	forwarder.Start(p.t.Context(), other.Router)
	await.Value(p.t, 0, func() int { return outboxtest.Backlog(p.t, p.box) })
	require.NoError(p.t, forwarder.Shutdown())

	mu.Lock()
	defer mu.Unlock()
	return rejectedBy
}

func testRepublishedEventIsRejected(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d)
	p.addRepublishing("copy", func(again *message.Message) { again.Metadata.Set("tries", "1") })
	p.addRepublishing("new-uuid", func(again *message.Message) {
		again.Metadata.Set(idempotency.EventIDMetadata, again.UUID)
		again.UUID = "new"
	})
	p.addRepublishing("new-id", func(again *message.Message) {
		again.Metadata.Set(idempotency.EventIDMetadata, idempotency.OutgoingID(again.Context(), "retry"))
	})
	p.addRepublishing("rolls-back", func(again *message.Message) {
		_ = idempotency.MarkRollback(again.Context(), idempotency.Permanent(errPaper))
	})
	p.AddConsumerHandler("relay", "relay", p.broker, func(msg *message.Message) error {
		return p.publisher.Publish("elsewhere", msg)
	})
	p.start()

	p.sendToEach()

	p.requireWays(4, 1)
	require.ElementsMatch(t, []string{"copy", "new-uuid"}, p.returnCopies())
}

func testRepublishedEventWithKey(t *testing.T, d dbtest.Driver) {
	// Like a Kafka position, the fallback comes from the context, and changes when a message is published again.
	fromContext := func(msg *message.Message) (string, error) { return message.HandlerNameFromCtx(msg.Context()), nil }
	withKey := idempotency.WithKey(idempotency.FirstKey(idempotency.MetadataKey("order"), fromContext))
	p := newPublishing(t, d, withKey)
	p.addRepublishing("same-order", func(again *message.Message) { again.UUID = "new" })
	p.addRepublishing("other-order", func(again *message.Message) { again.Metadata.Set("order", "O-2") })
	p.addRepublishing("position", func(*message.Message) {})
	p.start()

	order := message.NewMessage("O-1", nil)
	order.Metadata.Set("order", "O-1")
	require.NoError(t, p.broker.Publish("same-order", order))
	require.NoError(t, p.broker.Publish("other-order", order))
	p.send("position", 1)

	p.requireWays(3, 0)
	require.Equal(t, []string{"same-order"}, p.returnCopies(withKey))
}

// A batch handler may publish every message with the context of its first event.
func testRepublishedBatchIsRejected(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d)
	p.broker = gochannel.NewGoChannel(gochannel.Config{}, nil)
	var hasBatched atomic.Bool
	idempotency.AddBatchHandler(p.Router, "batches", "batches", p.broker, func(msgs []*message.Message) error {
		if len(msgs) > 1 {
			hasBatched.Store(true)
		}
		for _, msg := range msgs {
			again := message.NewMessageWithContext(msgs[0].Context(), msg.UUID, nil)
			if err := p.publisher.Publish("batches", again); err != nil {
				return err
			}
		}
		return nil
	})
	p.start()

	await.True(t, func() bool {
		p.send("batches", 20)
		await.Value(t, int(p.sent.Load()), func() int { return outboxtest.Backlog(t, p.box) })
		return hasBatched.Load()
	})

	require.Len(t, p.returnCopies(), int(p.sent.Load()))
}

// Both the relay and the consumer on the other broker get an ordinary duplicate.
func testRelayIsNotReported(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d)
	p.addRepublishing("orders", func(*message.Message) {})
	p.AddConsumerHandler("consumer", "relayed", p.broker, func(*message.Message) error { return nil })
	p.start()
	p.publisher.Start(t.Context(), p.Router)

	event := message.NewMessage("O-1", nil)
	require.NoError(t, p.broker.Publish("orders", event, event))
	relayed := p.out.Next(t).Copy()
	require.NoError(t, p.broker.Publish("relayed", relayed, relayed))

	require.Equal(t, "O-1", relayed.UUID)
	require.Empty(t, p.log.With("level=ERROR"))
}
