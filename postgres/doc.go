// Package postgres stores claims in PostgreSQL, through pgx. You need it if your handlers use a [pgxpool.Pool]. If they use
// database/sql, take package sqlstore instead.
//
//	pool, err := pgxpool.New(ctx, url)
//	store, err := postgres.Open(ctx, pool)
//	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."))
//	idem.Install(router, "create-label")
//
// [Open] creates the library's tables beside yours, in the first schema of the search path. By default, handlers run at the pool's
// isolation level.
//
// # Handlers
//
// Give your repositories [Store.DB] instead of the pool. Their statements then join the handler's transaction if they get the
// message's context. If you want the transaction itself, [idempotency.Handler] passes it as a [pgx.Tx]. Both read all rows of a query
// at once, so a handler can execute statements in a loop over rows.
//
// A failed statement aborts the transaction. If the handler can continue without that statement, run it in a savepoint, which Begin
// returns.
//
// # Pool size
//
// A message uses a connection from the claim to the commit. So let the pool open one for each message in flight, and one more.
// Watermill's Kafka consumer has one message in flight for each partition, and its AMQP consumer one for each subscription. With
// kafkamessage.Parallel or amqpmessage.ParallelByKey, you choose the number.
//
// The store leaves the last connection of the pool to others, such as handlers that also use the pool. If others use all connections
// for 10 seconds, the middleware logs that the pool is too small, and tries again. It also logs a handler that waits on a second
// connection for a lock of its own transaction.
//
// More connections do not help if all events update the same row, because they then commit one at a time. If most events wait for rows
// during 1,000 events, the store logs the statement once. It checks that only while more than 8 events are in flight.
//
// # Privileges
//
// The service's role needs select, insert and delete on the tables, update on idempotency_failure, and usage on their schema. For
// [idempotency.Call], it also needs update on idempotency_call. [Migrate] needs the privilege to create tables only if they are
// missing or out of date. [New] logs an error if row-level security may hide rows from the role. The manual lists all [grants].
//
// # Search path
//
// Without [WithSchema], the tables are in the first schema of the search path that exists. If the path names a missing schema before
// that one, and there are no tables yet, [Migrate] creates the missing schema. It never creates the one for "$user".
//
// Somebody may create such a schema after the tables. New tables there would be empty, so old events would count as new. The store
// therefore keeps its old tables in two cases:
//
//   - The new schema is that of "$user", and the role owns the tables or has a grant of its own.
//   - Migrate or [New] ran as the owner of the tables while the schema was missing. They note its name in the comment of the first
//     column.
//
// Any other empty schema counts as that of a new tenant. Migrate creates tables there, and logs a warning if they hide others.
//
// If each tenant has a schema, name it with WithSchema. Otherwise, a tenant whose schema is missing at its first start would share the
// tables that public already has.
//
// # Sessions
//
// Change settings with SET LOCAL, because the next handler on the same session would inherit those of SET. If an error may be due to
// an earlier handler, for example to its SET ROLE, the next attempt gets another session. After a handler has failed, the store
// releases the session-level advisory locks that it has left.
//
// If a consumer's host vanishes, its open transactions would block other instances for hours. So on Linux, the store sets
// tcp_user_timeout to 25 seconds and turns on keepalives, unless tcp_user_timeout is already set. It does the same for the client's
// socket, in case the server's host vanishes. Slow handlers are not affected.
//
// # PgBouncer
//
// For transaction pooling, add default_query_exec_mode=cache_describe to the connection string. Before version 1.21, PgBouncer has no
// prepared statements in that mode. In later versions, a statement that it has cached can fail after you add a column.
//
// # Durability
//
// A message is acked after its commit, so the commit must survive a crash. The store therefore commits with synchronous_commit on,
// even if a handler has switched it off.
//
// If you promote an asynchronous standby, the last commits are lost, and the broker does not redeliver their events. Use synchronous
// replication where that is not acceptable. A duplicate is then acked only if the standbys have its claim. To wait for them, the store
// writes an empty message with the prefix "idempotency" to the WAL.
//
// [grants]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/tables.md
package postgres
