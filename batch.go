package idempotency

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/batch"
)

// AddBatchHandler is router.AddConsumerHandler for a function that writes several events with a few statements. You need it only if a
// handler does so little for each event that transactions take most of its time, as in a counter. Call it on a
// router that has [Middleware.Install]. The [guide] has a whole example.
//
// handle gets only new events, in one transaction with their claims. The context of each message leads to that transaction, and the
// messages are acked after its commit. handle must be safe for concurrent use.
//
// Batches need a subscriber that delivers many events at once, such as kafkamessage.Parallel or amqpmessage.ParallelByKey. These two
// keep events with the same ordering key in order, so a batch has at most one event of each ordering key. If ordering keys
// repeat often, use [AddOrderedBatchHandler].
//
// # Size and timing
//
// While one batch runs, the middleware collects new events for the next one. It uses no timer, so a single event starts at once, and
// batches grow with the load. A batch has at most as many events as you let the subscriber deliver at once,
// except with [AddOrderedBatchHandler]. No batch exceeds 1,000 events or 4 MiB.
//
// At Read Committed, the next batch begins while the last one commits, and a third gathers in the meantime. So batches use two
// connections, and about three times the subscriber's number of events are in flight. If a batch takes more than a second, the next
// one starts beside it, because the first may hang.
//
// # If a batch fails
//
// The batch is rolled back and logged. The middleware then tries half of it, and continues halving until the bad event is alone. That
// takes about 10 transactions for 256 events. They run one after another, and use up no retry. Only an event that fails alone is
// retried, parked or dead-lettered, so a bad event takes no others with it.
//
// An event that has been in 12 failed transactions continues alone. Each second that those took counts as one more. Up to 32 such
// events run at once. They leave a connection to the next batch unless the pool has only one or two.
//
// The exception is a handler that executes COMMIT itself and then fails. All its events fail at once, because another attempt would
// repeat its writes.
//
// Duplicates and events that wait behind a parked one do not fail a batch. It continues without them.
//
// # The events share one transaction
//
// The events of a batch have the same now(), the same locks, and the same settings of SET LOCAL. They also share the time limit of
// Watermill's Timeout middleware. If your driver prepares a connection from the context, it sees only the context of the first event.
//
// Each message keeps its own context, with its values, its trace and its [KeyFromContext]. Any of these contexts works for
// [AfterCommit], whose functions run one after another, before any message of the batch is acked. Those of each message have 10
// seconds. Each time that they use up their time, later messages get a quarter of it, down to an equal share of 10 seconds.
//
// Middleware and observers still see single messages. A batch bypasses only middleware that a router plugin adds after Install,
// because that runs inside the transaction.
//
// # When no batch forms
//
// In these cases, handle gets its events one by one, and one log line says why:
//
//   - The subscriber delivers one message at a time. watermill-amqp does that, and watermill-kafka does it for each partition.
//   - All events have the same ordering key, or none, and you do not use AddOrderedBatchHandler.
//   - The handler has [Middleware.Middleware] in place of Install.
//   - Your store wraps another and does not implement [BatchStore] itself.
//   - The pool of package postgres has PrepareConn or BeforeAcquire, which may set the tenant of one event.
//   - The store comes from package shards or has sqlstore.WithShardKey, so the events may belong to different databases.
//
// The retry of a parked event always runs alone, because it is likely to fail again. If handle uses [Call.Once], each batch fails,
// because no call is made inside a transaction. The events then run alone, and each call is made once.
//
// [guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/batches.md
func AddBatchHandler(router *message.Router, name, topic string, subscriber message.Subscriber, handle func(msgs []*message.Message) error) *message.Handler {
	return addBatches(router, name, topic, subscriber, batch.NewHandler(name, handle, router.Logger()))
}

// AddOrderedBatchHandler is [AddBatchHandler] for a function that can take several events with the same ordering key. They are in
// their order in msgs, and handle must give the same result as if it applied them one by one. So batches stay large if a topic has
// few ordering keys, a busy one, or none.
//
// No event takes effect, is parked or fails before the earlier ones of its ordering key are committed or acked.
//
// After a failure, or if a batch takes more than a second, the waiting events join one batch. That may have several times as many events
// as the subscriber delivers at once.
//
// # Your other middleware
//
// kafkamessage.Parallel and amqpmessage.ParallelByKey deliver an event as soon as the previous one of its ordering key has joined a
// batch. So your other middleware gets these events in order, but has several of them at once. If it rejects a message by itself, a
// PoisonQueue may get that before the earlier events have committed. To avoid that, validate events in handle.
//
// Remove Watermill's Deduplicator, because it drops events that are redelivered before they were processed. Remove its Retry, which
// gives up if a Timeout has ended while the event waited for its turn. Filter events in handle, because each message that middleware
// acks by itself ends a batch.
//
// If middleware replaces a message with a copy, the next event waits for the ack, as with AddBatchHandler. Middleware that splits a
// message into several events must therefore pass on new messages.
//
// # If an event fails
//
// The later events of its ordering key wait in the middleware, and then join a batch again. They are nacked if the failed one
// gets no ack within a second of leaving the middleware. The subscriber delivers them again by itself, so they use up no retry and no
// delivery limit. Watermill's own metrics count these nacks, but observers and the log do not see them.
func AddOrderedBatchHandler(router *message.Router, name, topic string, subscriber message.Subscriber, handle func(msgs []*message.Message) error) *message.Handler {
	h := batch.NewHandler(name, handle, router.Logger())
	h.IsOrdered = true
	return addBatches(router, name, topic, subscriber, h)
}

func addBatches(router *message.Router, name, topic string, subscriber message.Subscriber, h *batch.Handler) *message.Handler {
	added := router.AddConsumerHandler(name, topic, subscriber, h.HandleAlone)
	added.AddMiddleware(h.Middleware)
	return added
}
