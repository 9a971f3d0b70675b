// Package parking keeps events that failed in the service's database, and gives them to their handler again later. Later events with
// the same key wait behind them, and all others go on.
//
// Create the table, and wrap the subscriber of each handler. The handler needs the idempotency middleware with the same store.
//
//	err = parking.Migrate(ctx, store)
//	lot, err := parking.New(ctx, store)
//	router.AddConsumerHandler("ship", "orders", lot.Subscriber("ship", subscriber), ship)
//
// Kafka and amqpmessage.ParallelByKey supply the key. With other subscribers, set [WithKey].
//
// # Errors
//
// The handler's error decides when a parked event runs again:
//   - After a plain error, any instance retries it with backoff. After the last retry it waits for a person, see [WithRetries].
//   - After [idempotency.Unavailable], it waits without a limit. About one event a second probes the service, and the others follow
//     when that succeeds. Name the service in the error, in a word without digits, because events with the same text share their
//     probes. A [Breaker] spares the service the first call of each new event.
//   - After [idempotency.Permanent], it waits for a person at once.
//
// A message that is unreadable, has no ID, is too old or conflicts with a processed event waits for a person. Its key goes on.
// A retry does not decode a message again, so publish an unreadable one again and discard it.
//
// Errors of outer middleware are not parked, so keep a PoisonQueue if there can be any. Otherwise the broker redelivers the
// message without a pause.
//
// # Retries
//
// A retry passes all middleware with the message as it first arrived. Of the subscriber's context, it has the values of
// kafka.MessageKeyFromCtx and the like. Up to four retries run beside the broker's messages, and each needs a connection. If the
// subscriber delivers one message at a time, the handler still gets one at a time.
//
// # Operation
//
// The broker shows no lag for a parked event. Package operator and the command show it, and let a person retry or discard it.
// Package metrics has the age of the oldest one, for an alert.
//
// An instance without parking lets events overtake parked ones. If that matters, stop such instances before you start others.
package parking
