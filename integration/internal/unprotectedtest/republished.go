package unprotectedtest

import (
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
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

func (p publishing) republishedLines(texts ...string) []string {
	return p.log.With(append(texts, "level=ERROR", string(logs.RepublishedEvent))...)
}

func testRepublishedEventIsReported(t *testing.T, d dbtest.Driver) {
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
	require.Len(t, p.republishedLines(), 2)
	require.Len(t, p.republishedLines("handler=copy", "event_id=", "OutgoingID"), 1)
	require.Len(t, p.republishedLines("handler=new-uuid"), 1)
}

func testRepublishedEventWithKey(t *testing.T, d dbtest.Driver) {
	// Like a Kafka position, the fallback comes from the context, and changes when a message is published again.
	fromContext := func(msg *message.Message) (string, error) { return message.HandlerNameFromCtx(msg.Context()), nil }
	p := newPublishing(t, d, idempotency.WithKey(idempotency.FirstKey(idempotency.MetadataKey("order"), fromContext)))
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
	require.Len(t, p.republishedLines(), 1)
	require.Len(t, p.republishedLines("handler=same-order"), 1)
}

// A batch handler may publish every message with the context of its first event.
func testRepublishedBatchIsReported(t *testing.T, d dbtest.Driver) {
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

	require.Len(t, p.republishedLines(), int(p.sent.Load()))
}
