// Package compat finds out things about Watermill and its broker adapters that their APIs don't
// expose, by reading undocumented names, call stacks and private fields.
//
// Upgrading Watermill can break this code without a compile error, so each file explains why it's
// needed and what happens if it stops working. To catch breakage early, run
// "make test-long PARTS=newest", which tests against the latest Watermill and drivers.
//
// # Reliance on call stacks and private fields
//
// This list includes similar code in other packages. Its paths are relative to internal.
//
//   - Context.Done in core/handlerctx depends on its callers' file and function names. It detects
//     when middleware.Retry reruns a failed handler, so that the failed attempt's writes aren't
//     committed. See TestInnerRetry.
//   - Context.Err in core/handlerctx depends on its caller's package. It detects when database/sql
//     refuses a statement because the handler's context has ended, so that WithStatementRollback
//     and OnFinalFailure don't commit without that statement. See TestPassingFaults.
//   - IsDetached in core/compat depends on the names that package context gives its contexts. It
//     lets a handler finish under context.WithoutCancel with a new timeout. See TestPassingFaults.
//   - HasInnerRetry in core/compat depends on the handler's call stack. It reports a
//     middleware.Retry that Context.Done can't detect because middleware.Timeout hides it. See
//     TestRetryBehindTimeout.
//   - Package database/unjoined depends on a statement's call stack and goroutine ID. It logs the
//     file and line of statements that bypass the event's transaction. See
//     TestStatementWithoutContext.
//   - SubscriberFields in core/compat depends on the router's private map of handlers and their
//     subscribers. It finds each handler's subscriber so that an invalid setup is rejected before
//     the first message. If the library can't find a handler, it logs at startup that the handler
//     can't be paused. See TestSubscriberNeedsInstallAndAStoreThatParks and
//     TestHandlerThatCannotBePausedIsLogged.
//   - decorate in core/install depends on the order in which the router calls decorators. It pairs
//     each subscriber with its publisher. If the order changes, setup fails rather than sending
//     stored messages to the wrong broker. See TestRefactoredWatermill.
//   - innermost in core/install depends on when a handler reads the router's middleware list. It
//     keeps the library's middleware innermost for handlers added after Run. Otherwise, a
//     PoisonQueue would cause failed attempts to commit. See TestInstall.
//   - IsRelay in core/compat depends on the handler names used by Watermill's Forwarder and
//     Requeuer. It lets their messages through without deduplication. If the names changed, a
//     message that's requeued twice would be dropped as a duplicate. See
//     TestRequeuerPassesEachCopy.
//   - IsWatermillSQL in core/compat depends on the package path of a context key. It finds
//     watermill-sql's transaction. If the path changed, the handler's writes would commit
//     separately from the claim. See TestWatermillSQL4.
//   - safetyOf in outbox (the public package) depends on publishers' type names. It keeps Shutdown
//     from forwarding to a GoChannel. If the type were renamed, the GoChannel would receive a
//     one-off job's last messages and drop them. See TestShutdownForwardsOnlyToSafePublishers.
//   - ReachesGoChannel and PublishesToGoChannel in core/compat depend on the type names of a
//     handler's publisher and any publishers it wraps. During a shutdown, they keep a handler's
//     returned messages in the database if its publisher is a GoChannel. If the type were renamed,
//     the returned messages would be lost. See TestMessagesReturnedToAGoChannel.
//   - SupportOf in core/delays depends on the fields and package paths of a publisher and any
//     publishers it wraps. It finds an outbox with WithDelays, so that a returned message's delay
//     is checked before the commit, and warns when a broker would ignore a delay. If a package
//     moved, the warning would disappear. See TestBadDelayFailsTheAttempt.
//   - ReadsDelays in core/compat depends on the configuration fields of delay.NewPublisher and
//     watermill-sql's publisher. It keeps the delay metadata for a broker that needs it. If the
//     fields changed, its delayed messages would never be delivered. See
//     TestDelayedSQLSubscriberGetsTheOutboxsDelayedMessages.
//   - ReplaceTx in core/compat depends on the first field of watermill-sql's transaction. It
//     replaces watermill-sql's transaction with the event's transaction, so that the handler's
//     writes commit with the claim. See TestWatermillSQL4.
//   - KeepsEvents in core/compat depends on subscribers' configuration fields. It unsubscribes a
//     paused handler only if the broker will keep its events. If a field is renamed or a wrapper
//     contains an unknown subscriber, the handler stays subscribed and nothing is lost. See
//     TestKeepsEvents.
//   - SettingsOf in core/compat depends on subscribers' configuration fields, including the
//     function that names queues. It warns at startup about settings that lose events. If a field
//     is renamed, the warning for that setting disappears. See TestSettingsThatLoseEvents.
//   - KafkaKeyType in core/inbound depends on the private fields of package context. It finds
//     watermill-kafka's private context keys, so that a parked event keeps its record key and
//     position. See TestParkingTakesKeysAndContextFromTheSubscriber.
//   - Watch in database/drivers depends on the sockets inside the MySQL driver and bun's pgdriver.
//     It sets a socket timeout. Without one, a consumer waits 15 minutes for a server that has
//     disappeared. See TestMySQLKeepAlive.
//   - Interrupt in database/drivers depends on the sockets inside lib/pq and bun's pgdriver. It
//     interrupts a blocked claim when its context is canceled, which these drivers don't always do.
//     See TestClaimEndsAlthoughTheCancelRequestIsLost and TestClaimOfBunEndsWithItsContext.
//   - IsPgxAdapter in database/drivers depends on the type name of pgx's SQLScanner. On Go 1.27, it
//     lets pgx scan what the adapter can't. If the type were renamed, those scans would return an
//     error. See TestScanThroughSQLScanner.
//
// Everywhere else, the library uses reflect only on types, exported fields and exported methods.
// That's how sqlstore sends pgx batches without importing pgx, for example. Always pass a constant
// to MethodByName, or the linker has to keep every exported method in the user's binary.
// TestLinkerRemovesUnusedMethods enforces this.
package compat
