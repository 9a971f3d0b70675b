// Package limits has all times and limits of the middleware. Each is a promise about somebody else's system, so each has a reason.
package limits

import "time"

// These are the limits of IDs, in bytes. The root package documents them.
const (
	MaxSubscriberIDLength = 255
	MaxEventIDLength      = 1024
)

// These are the defaults of options.
const (
	DefaultRetries = 3
	// RabbitMQ waits 30 minutes for an ack, and a message may be held for both the database and the publisher.
	DefaultMaxHold = 15 * time.Minute
	// Most HTTP servers give up sooner.
	DefaultCallTimeout = 30 * time.Second
)

// The backoff between attempts doubles from the first to the longest.
const (
	// FirstBackoff is short, because most errors of a database pass at once.
	FirstBackoff = 10 * time.Millisecond
	// FirstHandlerBackoff is longer, because a handler has few retries.
	FirstHandlerBackoff = 100 * time.Millisecond
	// LongestBackoff bounds how late a consumer notices the end of an outage.
	LongestBackoff = 5 * time.Second
	// MaxRetryAfter keeps a wrong Retry-After from stopping a key for days. Most rate limits begin again within an hour.
	MaxRetryAfter = time.Hour
)

const (
	// Noticeable is how long a message waits before that is logged. Deadlocks and restarts of a pooler are shorter.
	Noticeable = time.Second

	// MaxUnclear is how long errors count as the database's that may as well be the handler's. A failover takes less.
	MaxUnclear = time.Minute

	// MaxParkedHold is how long the retry of a parked event may take before trouble of the database sends it back to the table. A
	// serialization failure or a stale connection passes sooner, and the table would be polled no sooner.
	MaxParkedHold = time.Second

	// CallWaitBeforeParking is how long a new event waits for another delivery's call before it's parked.
	// Most healthy calls finish sooner, and a parked event wouldn't be retried any sooner.
	CallWaitBeforeParking = time.Second

	// TurnsAfterDeadlock is how many attempts run one at a time after a deadlock. PostgreSQL takes a second to notice one, in
	// which so many quick handlers finish.
	TurnsAfterDeadlock = 100
	// TurnTimeout is how long an attempt waits for its turn, because another one may hang.
	TurnTimeout = 10 * time.Second

	// SelfWaitInterval is how long a handler runs before the middleware looks whether it waits for itself, and the time
	// between looks. Most handlers take less, so healthy events cost no query.
	SelfWaitInterval = 5 * time.Second

	// NoProgress is how long one phase of an attempt takes before that is logged and counted. Few healthy ones take longer.
	NoProgress = time.Minute

	// HandlerStart bounds the wait for the goroutine of a handler that was stopped right after it had subscribed. The router starts none if
	// another decorator has failed.
	HandlerStart = 5 * time.Second

	// CleanupTimeout bounds ROLLBACK, because a session that ends rolls back as well. It also bounds the functions of
	// AfterCommit, which the ack waits for. COMMIT has no limit: the next attempt would take as long.
	CleanupTimeout = 10 * time.Second
)

// A second connection, the witness, shows whether an event breaks its own.
const (
	// LossesBeforeWitness saves the second connection after a restart, which each event meets once.
	LossesBeforeWitness = 2

	// WitnessGrace is how long the witness must outlive the lost connection, because servers close theirs one by one.
	WitnessGrace = time.Second

	// MinWitnessed keeps chance from failing an event whose handler takes most of [MaxUnclear].
	MinWitnessed = 3
)

// The error of a failed event is saved in the background if that takes long.
const (
	// SaveWait is how long the dead letter waits. A database that is free takes less.
	SaveWait = 500 * time.Millisecond

	// MaxSaving bounds memory and connections. Further dead letters wait.
	MaxSaving = 32
)

// These limits concern the handlers of AddBatchHandler.
const (
	// MaxBatchEvents leaves a handler 32 arguments for each event in one statement, even on SQLite. Larger batches gain little.
	MaxBatchEvents = 1000
	// MaxBatchBytes bounds the messages of a batch. MariaDB takes statements of 16 MB, in which some bytes count twice.
	MaxBatchBytes = 4 << 20
	// BatchPatience is how long a batch waits for the one before it, which may hang. Healthy batches take much less.
	BatchPatience = time.Second
	// MaxFailedParts is in how many failed transactions an event may be before it goes on alone. Ten find one bad event in the largest
	// batch. Each second that they took counts as one more, so that a search does not wait for a long timeout again and again.
	MaxFailedParts = 12
	// MaxSingleAttempts bounds the connections of a handler if its pool does not. PostgreSQL allows 100 by default.
	MaxSingleAttempts = 32
	// MaxLendingBatches is how many running batches make room for further messages. One commits while the next begins. Without a
	// bound, a slow database would get another batch each second.
	MaxLendingBatches = 2
	// SmallBatch is the size up to which the transaction costs about as much as its events.
	SmallBatch = 32
	// ManyAlone is how many lone events or small batches in a row keep a handler busy before that is logged. Events that arrive at
	// random times would form a batch long before.
	ManyAlone = 100
)

// ManyFailures is how many events of a handler fail in a row before that looks like an outage. Broken events rarely come together.
const ManyFailures = 10

// ManyUnused is how many events a handler processes without using its transaction before that is logged. A correct handler may
// ignore some events, and a trial by hand should still reach the number.
const ManyUnused = 100

// ManyDuplicates is how many duplicates in a row look like a replay of a whole topic. Brokers redeliver fewer after most crashes.
const ManyDuplicates = 1000

// New calls back off when several in a row are uncertain.
const (
	// UncertainBeforeBackoff is more than a healthy service loses in a row.
	UncertainBeforeBackoff = 3
	// The backoff doubles, because each call that ends one may be uncertain again. An outage of an hour leaves 19 calls to settle.
	FirstCallBackoff   = 5 * time.Second
	LongestCallBackoff = 5 * time.Minute
)

// These are the waits of a shutdown. Routers have 30 seconds to close.
const (
	// ShutdownGrace is how long a running handler keeps its context. Most finish much sooner, so they get no error that they could hide.
	ShutdownGrace = 3 * time.Second
	// ShutdownWait is how long parking and publishers wait for a running handler. After its grace, the handler must still return, and a
	// driver may take a second to cancel a statement.
	ShutdownWait = ShutdownGrace + 1500*time.Millisecond
	// OutboxGrace is what the router leaves to the outbox. Docker kills the process after 10 seconds, and it needs a moment to exit.
	OutboxGrace = 9500*time.Millisecond - ShutdownWait

	// LedgerGrace is the wait for each write to the record of a call, which may need the connection or the lock of a running handler.
	// One call has at most three such writes.
	LedgerGrace = ShutdownGrace + 2*time.Second
	// LastSaveWait is the wait for the errors of failed events, which may need the same.
	LastSaveWait = ShutdownGrace + 17*time.Second
	// CloseTimeout is the wait for recovery, and then for the last acks. The latter begins anew when the running handlers have returned.
	CloseTimeout = time.Second
)

// MaxSuspectRuns is how often a handler runs before a key that is new each time counts as random. A handler that makes 50 equal
// calls in random order needs about 200 runs.
const MaxSuspectRuns = 1000

// The messages that one run of a handler returns are limited, because they are kept in memory and stored in one transaction.
const (
	MaxProduced      = 10_000
	MaxProducedBytes = 64 << 20
	// MaxProducedUUID is the size of a column in bytes.
	MaxProducedUUID = 255
)

// MaxErrorText is the length of an error in bytes. PoisonQueue writes it to a header of the dead letter. Google Pub/Sub allows
// 1,024 bytes, and RabbitMQ closes the connection if all headers together exceed a frame.
const MaxErrorText = 1000

// Stored messages are deleted once they are published.
const (
	// DeletionInterval bounds the number of extra transactions.
	DeletionInterval = 100 * time.Millisecond
	// DeletionBatch bounds the size of a transaction.
	DeletionBatch = 500
)

// The middleware looks for messages that another instance has stored and not published.
const (
	LeftoversInterval = time.Minute
	// OrphanedAfter is twice as long as a handler tries to publish its own messages by default.
	OrphanedAfter  = 30 * time.Minute
	LeftoversBatch = 100
)

const (
	// PurgeInterval is the time between deletions of old claims.
	PurgeInterval = time.Hour
	// FirstPurge gives the broker time to redeliver, after a downtime, what was not acked.
	FirstPurge = 10 * time.Minute

	// BackgroundTimeout bounds work that no message waits for. The next deletion goes on where the last one ended.
	BackgroundTimeout = 10 * time.Minute
)

const (
	// MaxPublishing bounds the memory for publications. Messages of forgotten events stay stored and may be published again.
	MaxPublishing = 100_000
	// MaxRedelivered bounds the memory for events that have failed.
	MaxRedelivered = 10_000

	// ManyRedeliveries is how often an event comes back before its messages count as unpublishable, without
	// Install. With the backoff, that takes about 12 minutes.
	ManyRedeliveries = 200
)

// These limits concern the health check.
const (
	// MaxHealthLines bounds its text. In an outage, further handlers would repeat the same error.
	MaxHealthLines = 10
	// LatestRedelivery is how long a returned event keeps the start of its wait. Most brokers redeliver within a minute, so another
	// instance has the event by then.
	LatestRedelivery = 5 * time.Minute
)

// PredecessorSearch is how long the start of a router may look for claims that its handlers have left behind. A handler with claims
// takes one query of that. The limit is for a locked table, and stays below the usual patience of a readiness probe.
const PredecessorSearch = 3 * time.Second

// PredecessorGap is the time without a search after which handlers that were added later get a new [PredecessorSearch].
const PredecessorGap = time.Minute

// These limits concern a handler that a person has paused.
const (
	// PauseInterval is how often each instance asks whether a handler is paused. A person waits that long without doubting the command.
	PauseInterval = 2 * time.Second
	// PauseSilence is how long a paused handler must show no sign of work before it counts as stopped. Each instance asks twice in that time.
	PauseSilence = 2*PauseInterval + time.Second
	// PauseGrace is how long after a pause an event may still begin, because the instance's question may wait for a connection.
	PauseGrace = 10 * time.Second
)

// MaxWrappers ends the search for an optional interface if an Unwrap method returns its own receiver.
const MaxWrappers = 100

// MaxStackDepth bounds the search for an inner middleware.Retry. Repositories and ORMs add a few dozen calls.
const MaxStackDepth = 256
