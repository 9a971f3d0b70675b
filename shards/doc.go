// Package shards makes one store of several databases, for example one for each tenant. Each event belongs to one of them, with its
// claim, the handler's writes and the messages that the handler returns.
//
// If a database is down, kafkamessage.Parallel and amqpmessage.ParallelByKey go on with the events of the others, as far as they can
// read ahead. With [NewLazy], the service also starts. The package never moves data between databases.
//
// The event ID says which shard an event belongs to:
//
//	store, err := shards.New(map[string]shards.Shard{"acme": acme, "globex": globex}, func(id string) string {
//		tenant, _, _ := strings.Cut(id, "/")
//		return tenant
//	})
//	idem, err := idempotency.New(store, idempotency.WithKey(tenantAndID))
//	idem.Install(router)
//
// Handlers get the transaction from [idempotency.TxFromContext], or use the DB of their shard.
package shards
