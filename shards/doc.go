// Package shards combines several databases into one store. You need it only if one handler writes to different databases, for example
// because each tenant has its own.
//
// A claim protects only writes in its own database. So each event belongs to one database, called its shard, and the event ID says
// which:
//
//	store, err := shards.New(map[string]shards.Shard{"acme": acme, "globex": globex}, func(id string) string {
//		tenant, _, _ := strings.Cut(id, "/")
//		return tenant
//	})
//	idem, err := idempotency.New(store, idempotency.WithKey(func(msg *message.Message) (string, error) {
//		tenant, id := msg.Metadata.Get("tenant"), cmp.Or(msg.Metadata.Get(idempotency.EventIDMetadata), msg.UUID)
//		if tenant == "" || id == "" {
//			return "", idempotency.ErrMissingKey
//		}
//		return tenant + "/" + id, nil
//	}))
//	idem.Install(router, "create-label")
//
// acme and globex are stores of package postgres or sqlstore. A handler gets the transaction of its event's shard from
// [idempotency.TxFromContext], or uses the DB of that shard's store.
//
// The package never moves data between databases. It works with neither package parking nor batches. The [guide] says
// how to move a tenant.
//
// # If a database is down
//
// The middleware holds the events of that shard until it is back. The same happens to events of an unknown shard, because the next
// deployment may add it. With [NewLazy], the service can also start while a database is down.
//
// kafkamessage.Parallel and amqpmessage.ParallelByKey continue with the events of other shards. An event whose claim fails or takes a
// second no longer counts among the events that they run at once. A handler that is already running still counts. The held events stay
// unacked, so other shards continue only as far as the subscriber can read ahead.
//
// The operator page counts the events of all shards together, so it does not mark a handler as quiet if only one shard has stalled.
//
// # Pause a handler
//
// A pause stops the handler for all tenants, and each database stores it. So use the operator page or operator.Run with this store, and
// not the command with one database. With idempotency.WithPause, a starting service opens all databases.
//
// If a database is down, a pause or a resume takes effect on the others, and returns an error. Repeat it when that database is back, or
// an old pause returns with it.
//
// [guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/shards.md
package shards
