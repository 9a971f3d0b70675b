// Package outbox implements the transactional outbox pattern. It stores messages in your database
// transaction and forwards them to the broker after the commit. If the transaction rolls back,
// nothing is published.
//
// Use it wherever your code calls a publisher directly, as CQRS handlers and HTTP endpoints do. You
// don't need it for messages that a protected handler returns to the router, since the middleware
// already gives those the same guarantee.
//
// Wrap your broker's publisher in a [Publisher], and use that throughout your service:
//
//	publisher, err := outbox.OpenPublisher(ctx, stdlib.OpenDBFromPool(pool), brokerPublisher)
//	bus, err := cqrs.NewEventBusWithConfig(publisher, config)
//	publisher.Start(ctx, router)
//	defer publisher.Shutdown()
//
// The Publisher finds the transaction in the message's context, so always publish with the
// handler's context:
//
//	func createLabel(ctx context.Context, event *OrderPaid) error {
//		// Insert the label.
//		return bus.Publish(ctx, &LabelCreated{ID: idempotency.OutgoingID(ctx, "label-created"), OrderID: event.OrderID})
//	}
//
// Have the bus copy the ID into the event_id metadata, as the [CQRS guide] shows, so that consumers
// can recognize the duplicate if you ever restore a backup and replay the event. If you don't use a
// bus, call msg.SetContext(ctx) before [Publisher.Publish]. Outside a handler, supply your own
// transaction with [InTx], or the message goes straight to the broker.
//
// Every committed message is published at least once. Duplicates keep the same UUID, so a protected
// consumer skips them. By default, messages are forwarded one at a time and in order, which means
// that a message the broker rejects blocks all later ones. Use [WithKey] to forward unrelated
// messages concurrently, and [WithDelays] to publish messages at a later time.
//
// The outbox works on PostgreSQL, MySQL, MariaDB and SQLite. It must be in the same database as the
// middleware's store, which must come from package postgres or sqlstore. See the [outbox guide] for
// recipes, and the [outbox reference] for the extra setup that SQLite and package shards need.
//
// [CQRS guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/cqrs.md
// [outbox guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/outbox.md
// [outbox reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/outbox.md
package outbox
