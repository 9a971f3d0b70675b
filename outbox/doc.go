// Package outbox stores messages in a database transaction, and sends them to the broker after the commit. If the transaction
// rolls back, nothing is published.
//
// You need it only if your code cannot return its messages to the router, as in a CQRS handler or an HTTP endpoint. The
// middleware already gives the same guarantee for messages that a handler returns.
//
//	publisher, err := outbox.OpenPublisher(ctx, stdlib.OpenDBFromPool(pool), brokerPublisher)
//	bus, err := cqrs.NewEventBusWithConfig(publisher, config)
//	publisher.Start(ctx, router)
//	defer publisher.Shutdown()
//
// The [Publisher] replaces the broker's in the whole service. It finds the transaction in the context of the message, so publish with
// the handler's context:
//
//	func createLabel(ctx context.Context, event *OrderPaid) error {
//		// Insert the label.
//		return bus.Publish(ctx, &LabelCreated{ID: idempotency.OutgoingID(ctx, "label-created"), OrderID: event.OrderID})
//	}
//
// Let the bus copy that ID into the metadata event_id, as the guide to [CQRS] shows. The next service then skips the copy that
// follows a restored backup.
//
// Without a bus, call msg.SetContext(ctx) before [Publisher.Publish]. Code outside of handlers passes its own transaction with
// [InTx], or else its messages go straight to the broker.
//
// By default, one instance at a time forwards the messages, one by one and in order. Each committed message reaches the broker
// at least once. A repeated message keeps its UUID, so a protected handler skips it. A message that the broker
// refuses blocks all later ones. [Publisher.Start] has the details, and [WithKey] forwards many messages at once.
// [Publisher.Shutdown] forwards what is left when the process ends.
//
// The outbox works on PostgreSQL, MySQL, MariaDB and SQLite. It must be in the same database as the middleware's store, which
// comes from package postgres or sqlstore. With package shards, start a Publisher for each database. Give each its own
// publisher of the broker, because Shutdown closes it.
//
// # SQLite
//
// Give the outbox the store's pool or its DB, with write-ahead logging, a busy timeout and _txlock=immediate. Without the last, a
// transaction of yours that reads before it writes fails if the outbox writes in between. A database in memory works if its pool has one
// connection.
//
// Forwarding takes the write lock only while it has messages to publish, and never holds it while the broker works. It waits for that
// lock in turn with the pool's events, so a slow handler delays the messages. If any other transaction keeps the lock for a minute,
// the outbox logs that.
//
// The outbox sets synchronous to FULL before it writes, as the store does. So a power failure cannot undo a transaction whose message
// was published.
//
// [CQRS]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/cqrs.md
package outbox
