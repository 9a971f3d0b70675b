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
// statements while looping over rows. Use LIMIT on large queries.
//
// The transaction uses the pool's isolation level by default (see [WithIsolation]). Any failed
// statement aborts it, so if your handler needs to carry on after an error, use
// [WithStatementRollback] or run that statement in a savepoint from [DB.Begin]. Change settings
// with SET LOCAL rather than SET, or they'll leak to the next handler on that connection.
//
// # Transactions inside a handler
//
// A transaction that a handler begins on [DB] is a savepoint. The manual covers the main
// [differences from a pool], and these are the rarer ones:
//
//   - Begin and Commit don't always contact the database, so they can return nil on a lost
//     connection. The error surfaces on the next statement or when the event commits, and the
//     handler is retried.
//   - The event fails if the handler leaves a transaction open that has written anything, or if a
//     rollback undoes another transaction that the handler committed in the meantime.
//   - COMMIT and ROLLBACK are refused as SQL statements, and BEGIN is ignored. To set an isolation
//     level, use [WithIsolation] rather than SQL.
//   - A batch that uses Batch.BeginTx returns an error. Call [DB.BeginTx] instead, and send the
//     batch on that transaction.
//   - A temporary table's ON COMMIT action runs only when the event commits.
//   - A read-only transaction doesn't reject a SELECT that has side effects.
//
// The store can't see that Watermill's Timeout has made a statement fail on pgx's Conn or large
// objects, so return those errors, or the event commits without the statement.
//
// When a handler fails, the store releases any session-level advisory locks that it left behind.
//
// # Cost of savepoints
//
// PostgreSQL caches 64 subtransactions per session, and overflowing that cache slows down other
// sessions. [WithStatementRollback] therefore stops adding savepoints after about 60 writes. SELECT
// INTO and queries that lock rows or may call a function count as writes, and so do the handler's
// own transactions. Those transactions still get savepoints beyond the limit, so they can overflow
// the cache. Undone statements don't count toward the limit, but a replica counts them, so many of
// them in one event can slow down the replica's queries.
//
// Savepoints also use up a multixact ID each time an event locks a row and then updates it, for
// example by inserting a child row and updating its parent.
//
// # Custom codecs
//
// Inside a handler, results are decoded with the types that you've registered on the connection,
// and you can scan them from several goroutines. The goroutines take turns with any codec that
// isn't one of pgx's own, so such a codec must not run a query on [DB], or it will wait for itself.
// That includes any method of the destination that the codec's own scan plan calls. A sql.Scanner
// that pgx calls with the decoded value can run queries.
//
// Close your rows before the handler returns. Open rows may still need the connection's types, in
// which case the store closes the connection instead of reusing it.
//
// # Round trips
//
// The store sends BEGIN, the claim and parking's check together, so a new event takes no more round
// trips than a plain transaction. A duplicate takes two. If you trace queries with a pgx Tracer,
// make sure it implements [pgx.BatchTracer], or it will miss the statements that the store sends in
// batches.
//
// # Running in production
//
// Each message in flight uses a connection until it commits, so [size the pool] for your
// concurrency. If the pool has more than one connection, the store leaves one free for other code.
// Behind PgBouncer in transaction mode, add default_query_exec_mode=cache_describe to the
// connection string.
//
// # Socket timeout
//
// On Linux, the store sets a socket timeout so that a query to a dead host fails after 25 seconds
// instead of hanging for about 15 minutes. The store can't reach the socket if your dialer wraps
// the connection in its own type, as the Cloud SQL connector does. The same goes for package
// sqlstore with lib/pq or Uptrace's otelsql, though XSAM's otelsql works fine.
//
// In those cases, set the TCP_USER_TIMEOUT socket option to 25,000 milliseconds in your own dialer,
// for example in [net.Dialer.Control]. With Cloud SQL, pass that dialer's DialContext to
// cloudsqlconn.WithDialFunc.
//
// # Durability
//
// The broker won't redeliver an acked message, so the store always commits with synchronous_commit
// enabled, even if your handler has turned it off.
//
// Promoting an asynchronous standby still loses the latest commits. If you can't accept that,
// [use synchronous replication]. A duplicate then isn't acked until the original claim has reached
// the standbys. The store waits for them by writing an empty message to the write-ahead log, so
// tools that read the log may see messages with the prefix "idempotency".
//
// [privileges]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/tables.md#privileges
// [differences from a pool]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/one-transaction.md#differences-from-a-pool
// [size the pool]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/stores.md#connection-pool-size
// [use synchronous replication]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/stores.md#failover-and-replication
package postgres
