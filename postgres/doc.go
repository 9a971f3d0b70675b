// Package postgres stores claims in PostgreSQL, through pgx.
//
//	pool, err := pgxpool.New(ctx, url)
//	store, err := postgres.Open(ctx, pool)
//	idem, err := idempotency.New(store)
//
// # Handlers
//
// Repositories that use [Store.DB] instead of the pool join the message's transaction. [idempotency.Handler] passes it as a
// [pgx.Tx]. Both read all rows of a query at once, so a handler can execute statements in a loop over rows.
//
// A failed statement aborts the transaction. If the handler can go on without it, run it in a savepoint, which Begin returns.
//
// # Pool size
//
// A message holds a connection from the claim to the commit. So let the pool open one for each message in flight, and one
// more. Watermill's Kafka consumer has one message in flight for each partition, and its AMQP consumer one for each subscription.
// Parallel of packages kafkamessage and amqpmessage takes the number.
//
// The store leaves the last connection of the pool to others, such as handlers that also use the pool. If others use all connections
// for 10 seconds, the middleware logs that the pool is too small, and tries again. It also logs a handler that waits on a second
// connection for a lock of its own transaction.
//
// # Privileges
//
// The service's role needs select, insert and delete on the tables, update on idempotency_failure, and usage on their schema. For
// [idempotency.Call], it also needs update on idempotency_call. [Migrate] needs to create tables when there is something to do.
// [New] logs an error if row-level security may hide rows from the role.
//
// # Search path
//
// Without [WithSchema], the tables are in the first schema of the search path that exists. If the path names a missing schema before
// that one, and there are no tables yet, [Migrate] creates the missing schema. It never creates the one for "$user".
//
// If such a schema appears after the tables, the store keeps its tables. For "$user", the role must own them or have a grant of its
// own. For another name, Migrate or [New] must have run as their owner while the schema was missing. They note the name in the comment
// of the first column. Any other empty schema counts as a new tenant's: Migrate creates tables there, and logs those that they hide.
//
// Give each tenant WithSchema. A tenant whose schema is missing at its first start would share the tables that public already has.
//
// # Sessions
//
// After a handler has failed, the store releases the session-level advisory locks that it has left. If the error may be due to an
// earlier handler, for example to its SET ROLE, the next attempt gets another session. Change settings with SET LOCAL, because
// the next handler on the session would get them.
//
// # PgBouncer
//
// Transaction pooling works. PgBouncer before 1.21 has no prepared statements there, so add
// default_query_exec_mode=exec to the connection string. The guide on availability has its other settings.
//
// # Durability
//
// A message is acked after its commit, so the commit must last. For that, the store commits with synchronous_commit on, even
// if a handler has switched it off. If you promote an asynchronous standby, the last commits are lost. Use synchronous
// replication where that is not acceptable. A duplicate is then acked only if the standbys have its claim.
package postgres
