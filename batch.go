package idempotency

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/batch"
)

// AddBatchHandler is like router.AddConsumerHandler, but passes handle several events in one
// transaction. Use it when transaction overhead dominates a handler's running time, as it does for
// a counter. The handler must be protected with [Middleware.Install].
//
// The handle function never sees duplicates, and must be safe for concurrent use. Every message's
// context carries the shared transaction, and the messages are acked after it commits. If a batch
// fails, the middleware rolls it back and retries smaller batches until it has isolated the bad
// event. Only that event counts as failed.
//
// Batching needs a subscriber that delivers many events at once, such as kafkamessage.Parallel or
// amqpmessage.ParallelByKey. With either of these, a batch has at most one event per ordering key,
// so use [AddOrderedBatchHandler] if many of your events share one. Batches grow with the load, up
// to 1,000 events or 4 MiB, and never wait to fill up.
//
// The [batching guide] has a complete example. The [reference] covers timing, failures and setups
// that prevent batching.
//
// [batching guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/batches.md
// [reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/middleware.md#batches
func AddBatchHandler(
	router *message.Router,
	name, topic string,
	subscriber message.Subscriber,
	handle func(msgs []*message.Message) error,
) *message.Handler {
	handler := batch.NewHandler(name, handle, router.Logger())
	return addToRouter(router, name, topic, subscriber, handler)
}

// AddOrderedBatchHandler is like [AddBatchHandler], but a batch can contain several events with the
// same ordering key. This keeps batches large when a topic has few ordering keys, one very busy
// one, or none at all.
//
// Events that share an ordering key appear in msgs in order, and handle must produce the same
// result as applying them one at a time. An event never commits, fails or gets parked ahead of an
// earlier event with the same ordering key.
//
// Your other middleware sees events before it's their turn, and may see them twice. Don't use
// Watermill's Deduplicator, which would drop unprocessed events, and replace its Retry middleware
// with [WithRetries]. Validate and filter events in handle rather than in middleware. See
// [ordered batches] for details.
//
// [ordered batches]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/middleware.md#ordered-batches-and-other-middleware
func AddOrderedBatchHandler(
	router *message.Router,
	name, topic string,
	subscriber message.Subscriber,
	handle func(msgs []*message.Message) error,
) *message.Handler {
	handler := batch.NewOrderedHandler(name, handle, router.Logger())
	return addToRouter(router, name, topic, subscriber, handler)
}

// addToRouter registers a batch handler as an ordinary consumer handler, since the router only
// knows how to deliver one message at a time.
func addToRouter(
	router *message.Router,
	name, topic string,
	subscriber message.Subscriber,
	handler *batch.Handler,
) *message.Handler {
	added := router.AddConsumerHandler(name, topic, subscriber, handler.HandleAlone)
	added.AddMiddleware(handler.Middleware)
	return added
}
