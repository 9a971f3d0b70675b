// Package postgres provides an [idempotency.Store] for PostgreSQL, built on pgx. Use it if your
// handlers use a [pgxpool.Pool]. For database/sql, use package sqlstore instead.
//
//	pool, err := pgxpool.New(ctx, url)
//	store, err := postgres.Open(ctx, pool)
//	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."))
//	idem.Install(router)
//
// [Open] creates the library's tables alongside yours, in the first schema on the search path. To
// create them with your own migration tool, use [WriteMigrations] and [New], and grant your service
// the [privileges] it needs.
//
// # Writing a handler
//
// Give your repositories [Store.DB] instead of the pool, and pass them the message's context so
// that their statements join the handler's transaction. To work with the [pgx.Tx] directly, use
// [idempotency.Handler]. Either way, query results are read into memory, so you can run other
// statements while looping over rows.
//
// The transaction uses the pool's isolation level by default (see [WithIsolation]). Any failed
// statement aborts it, so if your handler needs to carry on after an error, run that statement in a
// savepoint from [DB.Begin]. Change settings with SET LOCAL rather than SET, or they'll leak to the
// next handler on that connection.
//
// # Running in production
//
// Each message in flight uses a connection until it commits, so [size the pool] for one connection
// per concurrent message, plus a spare. Behind PgBouncer in transaction mode, add
// default_query_exec_mode=cache_describe to the connection string.
//
// Promoting an asynchronous standby loses the latest commits, and the broker won't redeliver their
// events. If you can't accept that, [use synchronous replication].
//
// The [store reference] covers connection pool warnings, the search path, session settings and
// durability.
//
// [privileges]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/tables.md#privileges
// [size the pool]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/stores.md#connection-pool-size
// [use synchronous replication]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/stores.md#failover-and-replication
// [store reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/stores.md
package postgres
