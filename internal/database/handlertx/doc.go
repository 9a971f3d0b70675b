// Package handlertx guards an event's transaction while its handler is using it. Both stores send
// the handler's statements through this package.
//
// A [Session] runs the statements one at a time and remembers their errors, so that the middleware
// can tell a database outage from a handler's mistake even if the handler swallows the error.
//
// An [EventTx] builds on the session to let code that was written for a connection pool run inside
// the event's transaction. Each transaction that such code begins becomes a [Savepoint]. That
// emulation isn't perfect, so the event also watches for results that would have been different on
// a pool, and then fails or restarts the attempt. The remaining differences are listed in
// docs/guides/one-transaction.md#differences-from-a-pool and in the stores' package comments.
package handlertx
