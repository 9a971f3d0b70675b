package queries

import (
	"strconv"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// [Queries.Stats] stops counting a subscriber's claims at these limits, and estimates them instead.
const (
	mySQLMaxCounted  = 1000
	sqliteMaxCounted = 10_000
)

// batchSize is the number of claims in a batch of [Queries.inBatches]. A batch also includes any
// further claims with the same time as its last one.
const batchSize = 1000

// keysPerStatement is how many events a statement names at most.
const keysPerStatement = 500

// discardedTopics is a LIKE pattern for the topics of claims that were written when an operator
// discarded or skipped an event.
const discardedTopics = event.DiscardedPrefix + "%"

// Statements holds the SQL for one dialect. If you add a statement, also add an operation that runs
// it to the costtest package.
type Statements struct {
	// forgetProduced deletes an event's stored messages. It takes the subscriber ID and event ID.
	forgetProduced string

	// forgetClaim deletes an event's claim. It takes the subscriber ID and event ID.
	forgetClaim string

	// forgetUnchanged is like forgetClaim, but keeps the claim unless it was made at the time in the
	// third argument.
	forgetUnchanged string

	// unpublished lists events with stored messages, oldest first. It takes a subscriber ID ("" for
	// all), a minimum age in seconds and a limit.
	unpublished string

	// stats returns a row of [idempotency.SubscriberStats] for each subscriber.
	stats string

	// allClaims and claimRange are only explained, never run. claimRange takes a subscriber ID and
	// two times. Only MySQL has these two statements and the next two.
	allClaims  string
	claimRange string

	// countRange takes the arguments of claimRange and a label. It returns the label and the number
	// of claims, up to [mySQLMaxCounted].
	countRange string

	// timeSample takes the same arguments as countRange. It returns the label and how many
	// microseconds the first [claimsPerSample] claims took, or NULL if the range ends before that.
	timeSample string

	// oldest finds the oldest [batchSize] claims that [Queries.inBatches] hasn't visited yet. It
	// takes the subscriber ID, a minimum age in seconds and the end of the previous batch. It
	// returns the time of the batch's last claim, or NULL if no claims are left.
	oldest string

	// purge deletes a batch's claims, except those with unpublished messages. It takes the
	// subscriber ID, the batch's exclusive start and its inclusive end.
	purge string

	// forgetBatch is like purge, with a fourth argument: a LIKE pattern for topics to exclude.
	forgetBatch string

	// countBatch takes the same arguments as forgetBatch. It returns the number of claims whose
	// topic isn't excluded, and how many of those have unpublished messages.
	countBatch string

	// subscribersOf takes an event ID and lists the subscribers that have claimed it.
	subscribersOf string

	// parts returns a [partSample] for each part of a period. Its arguments depend on the dialect;
	// see [Queries.partsQuery].
	parts string

	// countUpTo counts a subscriber's claims in a period. It takes the subscriber ID, the period's
	// exclusive start, its inclusive end and the number at which to stop counting.
	countUpTo string

	// lastProcessed returns the time of a subscriber's newest claim. It takes the subscriber ID and
	// a LIKE pattern for topics to exclude.
	lastProcessed string

	// detachCalls removes the event and ordering key from up to [batchSize] of a subscriber's answered
	// calls. It takes the subscriber ID and a minimum age in seconds.
	detachCalls string

	// countCalls counts the calls, up to [maxCountedCalls].
	countCalls string

	// callEstimate returns the approximate number of calls. On MySQL, it's only explained.
	callEstimate string

	// replays returns the rows of [Queries.ListReplays].
	replays string

	// hasReplayTables returns 1 if package replay has created its tables, and 0 otherwise. Only
	// PostgreSQL has this statement and the next four.
	hasReplayTables string

	// expiredReplays lists the IDs of a subscriber's replays that have ended. It takes the subscriber
	// ID and the minimum number of seconds since their end.
	expiredReplays string

	// purgeReplayCopies and purgeReplayEvents delete [batchSize] rows of a replay. They take its ID
	// and the key at which the previous batch ended, or NULL. They return the batch's last key, or
	// NULL if no rows were left.
	purgeReplayCopies string
	purgeReplayEvents string

	// deleteReplay takes a replay's ID.
	deleteReplay string

	// name returns the database's name. It's empty on MySQL, where the schema is the database.
	name string
}

// limitPlaceholders returns the row limits that the statements use. The offset of the nth row is
// n-1.
func limitPlaceholders() tables.Placeholders {
	return tables.Placeholders{
		"batchSize":        strconv.Itoa(batchSize),
		"sampleSize":       strconv.Itoa(sampleSize),
		"halfSampleOffset": strconv.Itoa(sampleSize/2 - 1),
		"claimsPerSample":  strconv.Itoa(claimsPerSample),
		"maxCountedCalls":  strconv.Itoa(maxCountedCalls),
		"mySQLMaxCounted":  strconv.Itoa(mySQLMaxCounted),
		"sqliteMaxCounted": strconv.Itoa(sqliteMaxCounted),
	}
}
