// Package operator provides a web page and a command for people on call. Both list parked and failed events, uncertain calls,
// waiting returned messages and outboxes, and let you retry, correct, settle or discard them. The middleware works without this package. You
// need it only if you want to see and repair these problems without writing SQL.
//
// [Handler] returns the page, which you mount in your own HTTP server:
//
//	mux.Handle("/idempotency/", operator.Handler(store, nil))
//
// With nil, the page is read-only. Pass an [Authorise] function to let some users make changes. The page has no login of its own, so
// protect it like your other internal pages.
//
// The transactions of events leave one connection of the pool free, so the page works while handlers hang. If your other code can
// exhaust the pool, give the page a store on a pool of its own, with two connections.
//
// [Run] offers the same actions as a subcommand of your service:
//
//	err := operator.Run(ctx, store, os.Args[2:], os.Stdin, os.Stdout)
//
// The [manual] shows the everyday use.
//
// [manual]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md
package operator
