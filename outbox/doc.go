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
// consumer skips them. The [outbox guide] has a checklist for your first deployment.
//
// # What is stored
//
// The outbox stores each message's topic, UUID, metadata and payload, and generates a UUID if there
// is none. It doesn't store the context, so put any values that the broker's marshaler needs in the
// metadata. Two values are copied there for you: a delay from delay.WithContext, and the current
// trace, if the router uses otel.Middleware and the metadata has no trace yet. A delayed message
// continues that trace however long it waits.
//
// Forwarded messages skip the router's publisher decorators, so wrap a decorator that reads the
// context around the Publisher. Do the same with one that encrypts messages. That keeps plaintext
// out of the table, and ensures that a resent message has exactly the same bytes.
//
// # Ordering and latency
//
// A transaction's messages are forwarded in the order you published them. If one message has been
// committed by the time you publish another to the same outbox, the two go out in that order too.
// So if two handlers update the same row and then publish, the row lock puts their messages in the
// order of the updates.
//
// Forwarding in order takes one round trip to the broker per message, and adding instances doesn't
// speed it up. Use [WithKey] to forward unrelated messages concurrently.
//
// When a handler commits a message, the outbox in the same process starts forwarding at once, or
// within 25 ms if it's busy. It can't see the commit of a message that's stored with [InTx] outside
// a handler, or by a process that doesn't forward. Such a message goes out with the next batch or,
// if the outbox is idle, within 200 ms.
//
// # Failover
//
// Only one instance forwards at a time, and it holds a 10-second lease while it has messages to
// send. If it crashes in the middle of a batch, another takes over and publishes up to 100 messages
// again, or up to 16 per ordering key with [WithKey]. A crash while the outbox is idle causes no
// pause or duplicates.
//
// If publishing hangs, the instance gives up its lease after 10 seconds, so the message arrives
// twice if the call eventually succeeds. Discarding a hung message cancels its context. If your
// publisher ignores that, you also need to restart the instance.
//
// # Blocked ordering keys
//
// With [WithKey], a rejected message is retried every second, or up to 30 seconds apart if there
// are thousands of them. A large backlog behind a blocked key slows the other keys down, by up to
// 250 ms with 10,000 messages and by seconds with a million. A new instance also has to read that
// backlog to build its index, which can take minutes for a million messages, and longer if
// transactions stay open long after they publish.
//
// The index uses up to 80 MiB, enough for 2 million messages with a few ordering keys, or 400,000
// with a different key each. If it's full, or if 128 calls to the broker hang, the other keys wait.
// Messages in flight use up to 40 MiB more, although a single message can be larger.
//
// # When delayed messages go out
//
// With [WithDelays], the outbox converts each due time from your process's clock to the database's,
// so the two clocks and their time zones needn't agree. Setting the database's clock forward makes
// the waiting messages early, though. So does publishing from a MySQL session that has run "set
// timestamp" with a time in the past. The stored due_at is 1.5 seconds later than the time in the
// metadata (1 second on SQLite), so delays have no subsecond precision.
//
// Messages normally join the outbox in order of their due second, and then in the order they were
// stored, but don't rely on that for related messages. A burst of due messages moves in batches, so
// immediate messages wait for only one batch, normally under half a second. Messages that fall due
// later wait for the whole burst, which you can shorten by using [WithKey] or spreading out the due
// times. While the outbox is blocked, most due messages stay in their table and count as overdue.
//
// # Delay metadata
//
// The outbox reads both delay.Message and delay.WithContext, so you don't need delay.NewPublisher.
// If a message has both, the metadata wins, unless its time has passed or the handler copied it
// from the incoming event. A copied delay, such as one from DelayOnError, does apply if you set no
// other, and delay.NewPublisher prefers it to its default. To avoid that, delete
// _watermill_delayed_until and _watermill_delayed_for from the copy.
//
// The outbox removes those two keys before a message reaches the broker, so give the consumer the
// due time under a key of your own. The keys stay in two cases:
//
//   - The message has been through a PoisonQueue, since DelayOnError calculates its next interval
//     from them. watermill-sql's DelayedRequeuer can therefore share the Publisher.
//   - The broker's publisher may read them, as watermill-sql's delayed one does. That includes any
//     publisher that the outbox doesn't recognize. If yours doesn't need the keys, delete them in
//     its Publish method, or a consumer's DelayOnError will start with too long an interval.
//
// A dead letter that goes through the outbox waits for its delay from DelayOnError. It's sent
// immediately if the delay is invalid or the message can never be stored.
//
// # Backups and long transactions
//
// While a backup or another long transaction is running, the database can't clean up forwarded
// messages, so leave enough disk space for all that you publish in that time. On PostgreSQL,
// forwarding skips the deleted rows and stays fast, although measuring the backlog still reads
// them. Forwarding does slow down until the transaction ends in these cases:
//
//   - The database is MySQL, MariaDB or Citus.
//   - You've partitioned the outbox table, changed its primary key or detached its sequence.
//   - Your role can't read the whole table and its sequence.
//   - You use [WithKey] and one ordering key is blocked.
//
// On PostgreSQL, checks for delayed messages slow down too as more of them fall due, so avoid
// scheduling a large burst during your backup window.
//
// Stop your service before you copy saved rows into an existing PostgreSQL outbox, as pg_restore
// --data-only does. A running instance may not notice them for 5 minutes, so they could go out in
// the wrong order.
//
// # Databases
//
// The outbox works on PostgreSQL, MySQL, MariaDB and SQLite. It must be in the same database as the
// middleware's store, which must come from package postgres or sqlstore.
//
// On SQLite, give it the store's pool or store.DB(). You need _txlock=immediate, or a transaction
// that reads and then writes will fail whenever the outbox writes in between. An in-memory database
// needs a pool with only one connection. The outbox queues for the write lock along with your
// handlers, so a slow handler delays forwarding.
//
// With package shards, start one outbox per database, since nothing else forwards that database's
// messages. Whichever outbox you publish through, the message is stored in the transaction's
// database, so one CQRS bus can serve all shards that use the same schema name. There are two
// exceptions:
//
//   - If both databases are on the same MySQL server, the message is stored in the outbox's
//     database.
//   - On PostgreSQL, if the transaction's database has a different name and no outbox has ever been
//     opened in it, Publish returns [idempotency.ErrSetup] and the event is held.
//
// [CQRS guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/cqrs.md
// [outbox guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/outbox.md
package outbox
