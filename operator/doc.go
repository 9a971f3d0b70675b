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
// See the [operations guide] for everyday tasks, and the [web UI and CLI reference] for details.
//
// [operations guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md
// [web UI and CLI reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/operator.md
package operator
