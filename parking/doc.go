// Package parking keeps events that failed in the service's database, and gives them to their handler again later. Later events with
// the same ordering key wait behind them, and all others go on.
//
// Wrap the subscriber of each handler. The name is the handler's subscriber ID, and the store is that of the middleware:
//
//	store, err := postgres.Open(ctx, pool)
//	idem, err := idempotency.New(store)
//	idem.Install(router)
//	router.AddConsumerHandler("ship", "orders", parking.Subscriber("shipping.ship", subscriber), ship)
//
// Kafka and amqpmessage.ParallelByKey supply the ordering key. With other subscribers, set [WithKey] or [WithoutOrder].
//
// # Errors
//
// The handler's error decides when a parked event runs again:
//   - After a plain error, any instance retries it with backoff. After the last retry it waits for a person, see [WithRetries]. A
//     starting instance tries it once more, because the new release may have fixed the bug.
//   - After [idempotency.Unavailable], it waits without a limit. About one event a second probes the service, and the others follow
//     when that succeeds. [idempotency.UnavailableService] keeps several services apart. A [Breaker] spares the service the first call
//     of each new event.
//   - After [idempotency.Permanent], it waits for a person at once.
//
// A message that is unreadable, has no ID, is too old or conflicts with a processed event waits for a person. Its key goes on.
// A retry does not decode a message again, so publish an unreadable one again and discard it.
//
// Errors of outer middleware are not parked, so keep a PoisonQueue if there can be any. Otherwise the broker redelivers the
// message without a pause. An event that kills the process at its first delivery is not parked either.
//
// # Retries
//
// A retry passes all middleware with the message as it first arrived, and makes one attempt. Of the subscriber's context, it has the
// values of kafka.MessageKeyFromCtx and the like. Retries share the subscriber's capacity with the broker's messages, so they
// need no further connections. If the subscriber delivers one message at a time, the handler still gets one at a time.
//
// # Operation
//
// The broker shows no lag for a parked event. Package operator and the command show it, and let a person retry or discard it.
// Package metrics has the age of the oldest one, for an alert.
//
// An instance without parking lets events overtake parked ones. If that matters, stop such instances before you start others.
package parking
