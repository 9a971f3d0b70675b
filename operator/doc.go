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
// A number of claims that starts with ~ may be an estimate, as described for
// [idempotency.SubscriberStats]. A very slow outbox can show as stopped or hung, because the
// overview watches it for only two seconds.
//
// To show a broker's error, the service has to save it in the store's table idempotency_change, and
// needs the privileges for that. If the outbox and the store are in different schemas, the store's
// schema also has to be the default one of the outbox's connections. Without a saved error, a
// blocked outbox shows as stopped, and only the log says why.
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
// # JSON output of status
//
// The output of "status --json" has these fields, among others. Most are omitted when empty.
//
//   - Problems has a Count for each Kind of problem and the Name of its handler, call or outbox.
//   - IsIncomplete is set if something couldn't be read or counted.
//   - LeftoverTriggers has the Name, DropSQL and any Shard of each trigger whose pause has ended.
//   - Replays has the SubscriberID and StartedAt of each unfinished replay.
//   - Parking has each handler's
//     [github.com/watermill-idempotency/idempotency/parking.Stats], including IsFull.
//   - ParkedGroups has the groups of parked events. A group's AwaitingCall counts the events that
//     aren't stuck, but are waiting for you to settle one of the UncertainCalls.
//   - Floods describes each flood of final failures, found by the same rule as the alert
//     IdempotencyFinalFailures. An event counts until it has been finished again, for up to a day,
//     as long as it's among the handler's latest 10,000 final failures. The count includes ordinary
//     final failures from about the same time.
//   - FinalFailures has the latest 20 final failures, even without a flood.
//   - CallRecords is the number of stored calls, which is an estimate from 1,000 up.
//   - SetAside lists up to 10,000 set-aside messages for each outbox. A message has an Error only
//     if its error was the one shown when it was set aside.
//   - Outboxes has an entry for each outbox.
//
// An outbox's entry has the fields of [idempotency.OutboxStats], such as SetAside and
// IsSetAsideUnreadable, and these:
//
//   - Cause is failing, hung, corrupt, stopped or backlog. It's set once the oldest message has
//     waited for a minute, unless the check itself fails.
//   - Failure has the broker's saved Error, and the Number and Topic of the earliest blocked
//     message. Its Since and LastSeen say when the message first and last failed, by the database's
//     clock. If the error has changed, EarlierError has the previous one, unless that was only a
//     symptom of one before it.
//   - Delayed has the [idempotency.DelayedStats], even after you remove outbox.WithDelays. Its
//     NextDue includes a margin of a second or two, which keeps a message from going out early.
//   - HasOverdue is set if a delayed message is at least 5 minutes late.
//
// # Saved outbox messages
//
// The file that "discard-outbox --save" writes has the format that "outbox --help" describes.
// Delayed messages come first, so the file isn't in delivery order. A delayed message has a zero
// StoredAt, and its due time in DueAt, by the database's clock. The delay is also in its Metadata,
// so the message keeps its due time if you publish it again with that metadata, through an outbox
// that has outbox.WithDelays.
//
// [operations guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/operate.md
package operator
