// Package shards combines several databases into one [idempotency.Store]. Use it when a single
// handler writes to a different database depending on the event, as it does when you have a
// database per tenant.
//
// A claim only protects writes in the same database, so the store routes each event to one
// database, or shard, based on its event ID. Here, acme and globex are stores from package postgres
// or sqlstore, and each event ID starts with the tenant's name:
//
//	store, err := shards.New(map[string]shards.Shard{"acme": acme, "globex": globex}, func(id string) string {
//		tenant, _, _ := strings.Cut(id, "/")
//		return tenant
//	})
//	key := idempotency.WithKey(func(msg *message.Message) (string, error) {
//		tenant, id := msg.Metadata.Get("tenant"), cmp.Or(msg.Metadata.Get(idempotency.EventIDMetadata), msg.UUID)
//		if tenant == "" || id == "" {
//			return "", idempotency.ErrMissingKey
//		}
//		return tenant + "/" + id, nil
//	})
//	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."), key)
//	idem.Install(router)
//
// In your handler, get the transaction from [idempotency.TxFromContext], or call DB on the store
// for the event's shard. [Store.Shard] returns an interface, so that takes a type assertion, as in
// shard.(*postgres.Store).DB().
//
// Parking isn't supported, and batch handlers get one event at a time. This package never moves
// data between databases, so follow the [guide] if you need to move a tenant.
//
// # Database outages
//
// When a shard is down, the middleware holds that shard's events until it recovers. It also holds
// events for unknown shards, in case your next deployment adds them. Use [NewLazy] if your service
// needs to start while a database is down.
//
// Held events can delay other tenants. kafkamessage.Parallel and amqpmessage.ParallelByKey keep
// processing the other shards' events, but only until the held ones fill the subscriber's buffer. A
// held event doesn't use up the subscriber's concurrency limit, unless its handler was already
// running when the shard went down.
//
// The web UI and metrics add up activity across all shards, so a handler isn't flagged as quiet if
// only one shard stalls.
//
// # Outboxes
//
// Start one outbox per database, or that database's messages won't go out unless another process
// forwards them. Whichever outbox you publish through, a message is stored in the transaction's
// database, so one CQRS bus can serve all shards that use the same schema name. There are two
// exceptions:
//
//   - If the outbox's database and the transaction's are on the same MySQL server, the message is
//     stored in the outbox's database.
//   - On PostgreSQL, Publish fails if the transaction's database has a different name from the
//     outbox's and no outbox has ever been opened in it. The error wraps [idempotency.ErrSetup],
//     and the event is held.
//
// # Pausing and repairs
//
// The CLI connects to only one database, so pass this store to the web UI or operator.Run to work
// on all tenants. A pause applies to every tenant and is enforced by every database, so pause the
// handler again if you add one. With [idempotency.WithPause], the service opens all its shards at
// startup.
//
// If a database is down, pausing or resuming updates the others and returns an error. Repeat the
// operation once that database recovers, or a pause left in it will stop the handler again.
//
// [guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/sharding.md#one-database-per-tenant
package shards
