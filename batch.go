package idempotency

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/batch"
)

// AddBatchHandler is router.AddConsumerHandler for a function that writes several events with a few statements. Call it before
// router.Run, on a router that has [Middleware.Install]. The guide docs/guides/batches.md has a whole example.
//
// handle gets only new events, in one transaction with their claims. The context of each message leads to that transaction, and the
// messages are acked after its commit.
//
// The events that arrive while one batch runs form the next, up to 1,000 events or 4 MiB. So a lone event does not wait, and batches
// need a subscriber that delivers many events at once, such as kafkamessage.Parallel. If the subscriber keeps the order of keys, a
// batch has at most one event of each key.
//
// If a batch fails, it is rolled back, and handle gets each of its events alone. Only then do retries, parking and dead letters apply,
// so a bad event takes no others with it. handle must be safe for concurrent use.
//
// Middleware and observers still see single messages. A batch bypasses only middleware that a router plugin adds after Install,
// because that runs inside the transaction.
func AddBatchHandler(router *message.Router, name, topic string, subscriber message.Subscriber, handle func(msgs []*message.Message) error) *message.Handler {
	h := batch.NewHandler(name, handle)
	added := router.AddConsumerHandler(name, topic, subscriber, h.HandleAlone)
	added.AddMiddleware(h.Middleware)
	return added
}
