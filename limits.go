package idempotency

import "time"

// This file has all times and limits. Each is a promise about somebody else's system, so each has a reason.

// These are the limits of a [Key], in bytes. Every store accepts keys up to these lengths, so a service can change its database without
// changing its keys. Together they stay below the 2,704 bytes of a PostgreSQL index entry and the 3,072 bytes of an InnoDB
// one.
const (
	MaxSubscriberIDLength = 255
	MaxEventIDLength      = 1024
)

// These are the defaults of options.
const (
	defaultRetries = 3
	// RabbitMQ waits 30 minutes for an ack, and a message may be held for both the database and the publisher.
	defaultMaxHold = 15 * time.Minute
	// Most HTTP servers give up sooner.
	defaultCallTimeout = 30 * time.Second
)

// Pauses between attempts double from the first to the longest.
const (
	// firstPause is short, because most errors of a database pass at once.
	firstPause = 10 * time.Millisecond
	// firstHandlerPause is longer, because a handler has few retries.
	firstHandlerPause = 100 * time.Millisecond
	// longestPause bounds how late a consumer notices the end of an outage.
	longestPause = 5 * time.Second
	// maxRetryAfter keeps a wrong Retry-After from stopping a key for days. Most rate limits begin again within an hour.
	maxRetryAfter = time.Hour
)

const (
	// noticeable is how long a message waits before that is logged. Deadlocks and restarts of a pooler are shorter.
	noticeable = time.Second

	// maxUnclear is how long errors count as the database's that may as well be the handler's. A failover takes less.
	maxUnclear = time.Minute

	// turnsAfterDeadlock is how many attempts run one at a time after a deadlock. PostgreSQL takes a second to notice one, in
	// which so many quick handlers finish. turnTimeout is how long an attempt waits for its turn, because another one may hang.
	turnsAfterDeadlock = 100
	turnTimeout        = 10 * time.Second

	// selfWaitInterval is how long a handler runs before the middleware looks whether it waits for itself, and the time
	// between looks. Most handlers take less, so healthy events cost no query.
	selfWaitInterval = 5 * time.Second

	// noProgress is how long one phase of an attempt takes before that is logged and counted. Few healthy ones take longer.
	noProgress = time.Minute

	// cleanupTimeout bounds ROLLBACK, because a session that ends rolls back as well. It also bounds the functions of
	// [AfterCommit], which the ack waits for. COMMIT has no limit: the next attempt would take as long.
	cleanupTimeout = 10 * time.Second
)

// A second connection, the witness, shows whether an event breaks its own.
const (
	// lossesBeforeWitness saves the second connection after a restart, which each event meets once.
	lossesBeforeWitness = 2

	// witnessGrace is how long the witness must outlive the lost connection, because servers close theirs one by one.
	witnessGrace = time.Second

	// minWitnessed keeps chance from failing an event whose handler takes most of [maxUnclear].
	minWitnessed = 3
)

// The error of a failed event is saved in the background if that takes long.
const (
	// saveWait is how long the dead letter waits. A database that is free takes less.
	saveWait = 500 * time.Millisecond

	// lastSaveWait is how long a shutdown waits, of the 30 seconds that routers have to close.
	lastSaveWait = 20 * time.Second

	// maxSaving bounds memory and connections. Further dead letters wait.
	maxSaving = 32
)

// manyFailures is how many events of a handler fail in a row before that looks like an outage. Broken events rarely come together.
const manyFailures = 10

// New calls pause when several in a row are uncertain.
const (
	// uncertainBeforePause is more than a healthy service loses in a row.
	uncertainBeforePause = 3
	// The pause doubles, because each call that ends one may be uncertain again. An outage of an hour leaves 19 calls to settle.
	firstCallPause   = 5 * time.Second
	longestCallPause = 5 * time.Minute
)

// maxSuspectRuns is how often a handler runs before a key that is new each time counts as random. A handler that makes 50 equal
// calls in random order needs about 200 runs.
const maxSuspectRuns = 1000

// The messages that one run of a handler returns are limited, because they are kept in memory and stored in one transaction.
const (
	maxProduced      = 10_000
	maxProducedBytes = 64 << 20
	// maxProducedUUID is the size of a column in bytes.
	maxProducedUUID = 255
)

// maxErrorText is the length of an error in bytes. PoisonQueue writes it to a header of the dead letter. Google Pub/Sub allows
// 1,024 bytes, and RabbitMQ closes the connection if all headers together exceed a frame.
const maxErrorText = 1000

// Stored messages are deleted once they are published.
const (
	// deletionInterval bounds the number of extra transactions.
	deletionInterval = 100 * time.Millisecond
	// deletionBatch bounds the size of a transaction.
	deletionBatch = 500
	// closeTimeout is how long a shutdown waits for recovery, and then for the last acks. Routers have 30 seconds to close.
	closeTimeout = time.Second
)

// The middleware looks for messages that another instance has stored and not published.
const (
	leftoversInterval = time.Minute
	// orphanedAfter is twice as long as a handler tries to publish its own messages by default.
	orphanedAfter  = 30 * time.Minute
	leftoversBatch = 100
)

const (
	// purgeInterval is the time between deletions of old claims. After a downtime, the first waits until the broker has
	// redelivered what was not acked, which comes first.
	purgeInterval = time.Hour
	firstPurge    = 10 * time.Minute

	// backgroundTimeout bounds work that no message waits for. The next deletion goes on where the last one ended.
	backgroundTimeout = 10 * time.Minute
)

const (
	// These limits bound the memory. Messages of forgotten events stay stored and may be published again.
	maxPublishing  = 100_000
	maxRedelivered = 10_000

	// manyRedeliveries is how often an event comes back before its messages count as unpublishable, without
	// [Middleware.Install]. With the pauses, that takes about 12 minutes.
	manyRedeliveries = 200
)

// maxWrappers ends the search for an optional interface if an Unwrap method returns its own receiver.
const maxWrappers = 100

// maxStackDepth bounds the search for an inner middleware.Retry. Repositories and ORMs add a few dozen calls.
const maxStackDepth = 256
