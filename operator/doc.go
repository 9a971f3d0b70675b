// Package operator provides an optional web UI and CLI for finding and fixing problems without
// writing SQL. Both show parked and failed events, uncertain calls and unpublished messages, and
// let you retry, correct, resolve or discard them.
//
// To serve the web UI, mount [Handler] in your HTTP server:
//
//	mux.Handle("/idempotency/", operator.Handler(store, nil))
//
// Passing nil makes the UI read-only. To let some users make changes, pass an [Authorise] function
// instead. The UI has no login of its own, so put it behind the same authentication as your other
// internal tools.
//
// The middleware leaves one connection in the pool free, so the UI keeps working even if your
// handlers hang. If your other code can exhaust the pool, give the UI a store with a separate
// two-connection pool.
//
// To add the CLI to your service as a subcommand, call [Run]:
//
//	err := operator.Run(ctx, store, os.Args[2:], os.Stdin, os.Stdout)
//
// The [operations guide] covers everyday tasks.
//
// # What the overview shows
//
// The overview and the status command show only what's in the database, and "status --help" lists
// when each problem appears. Held messages, hung handlers, configuration mistakes and problems with
// retention show up only in the alerts and the log. The store keeps 1,000 errors of failed events
// per handler, and the overview says how many older ones were dropped.
//
// Events are grouped when their errors differ only in IDs and numbers, so a group can mix causes,
// such as HTTP 401 and 404 responses. A group's page lists its distinct errors. An action on a
// group affects only the events that were counted when the page loaded.
//
// The UI works on phones, supports keyboard navigation and doesn't require JavaScript. With
// JavaScript, the overview refreshes every 15 seconds, unless you're using the page or your
// Content-Security-Policy blocks its inline script.
//
// # Audit log
//
// Every change is recorded in the table idempotency_change, with who did what and when. Records
// contain no payloads, and are deleted along with old claims. If your database role can't write to
// the table, changes still succeed, and their records go to the application log instead.
//
// To see the changes to one event, search for its ID. To see a handler's changes, click its
// subscriber ID in the overview. Changes to outbox messages and calls belong to no handler, so
// they're under "Outboxes and calls".
//
// [operations guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md
package operator
