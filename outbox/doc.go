// Package outbox publishes messages in the transaction of the handler that makes them.
//
// Publish stores a message in that transaction, and Forward sends it to the broker after the commit. If the handler rolls
// back, nothing is published.
//
//	err := outbox.Migrate(ctx, db)
//	box, err := outbox.New(ctx, db)
//	bus, err := cqrs.NewEventBusWithConfig(box, config)
//	err = box.Forward(ctx, amqpPublisher, logger) // runs until ctx is done
//
// db is a [*sql.DB] on PostgreSQL, MySQL or MariaDB. For a pgx pool, use stdlib.OpenDBFromPool. The store of the middleware is
// package postgres or sqlstore, on the same database.
//
// Handlers publish with the context of their message:
//
//	func createLabel(ctx context.Context, event *OrderPaid) error {
//		// Insert the label.
//		return bus.Publish(ctx, &LabelCreated{OrderID: event.OrderID})
//	}
//
// Code outside of handlers, such as an HTTP endpoint, passes its own transaction with [InTx].
//
// Each publisher needs its own outbox; see [WithName]. With package shards, call New and Forward for each database.
//
// # Guarantees
//
// The order and the limits below are the default. [WithKey] keeps an order for each key instead, which is much faster.
//
// Each committed message reaches the broker at least once. After a crash, another instance goes on within 10 seconds and forwards
// up to 100 messages again. They keep their UUIDs, so the middleware of a consumer skips them.
//
// A message is forwarded after all those of its outbox that were committed before it was published. So if two handlers change
// the same row and then publish, their messages are in the order of the changes.
//
// If the publisher of one instance fails, or hangs for 10 seconds, another instance goes on.
//
// A message that the broker refuses holds up all topics of its outbox. To dead-letter it, wrap the publisher that Forward gets.
// Forward deletes each message for which that publisher returns nil.
//
// While the broker works, no transaction is open. Up to 8 MiB of messages are in memory, or one that is larger.
//
// A transaction of your own that stays open for hours slows Forward down, because the server cannot remove deleted rows meanwhile.
//
// On MySQL and MariaDB, a message may take half of max_allowed_packet.
//
// # The broker's publisher
//
// The publisher must return nil only after the broker has stored the message:
//
//   - RabbitMQ: Use amqpmessage.NewPublisher. For events that may have no subscriber, wrap it in amqpmessage.AllowUnrouted.
//   - Kafka: Set RequiredAcks to WaitForAll, and min.insync.replicas of the topics to 2.
package outbox
