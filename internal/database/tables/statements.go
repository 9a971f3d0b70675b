package tables

// Statements are the texts that stores send. Their arguments first appear in ascending order, because some drivers of SQLite
// bind them in that order. TestCost in sqlstore/drivertest must execute each of them.
type Statements struct {
	// Claim takes subscriber ID, event ID, topic and fingerprint. It returns a mark of the transaction, the time of
	// the claim and whether the session needs PrepareSession, or no row for a duplicate.
	Claim, PrepareSession string
	// proof takes the arguments of Claim, and returns the mark of the claim. Only Vitess has it.
	proof string
	// Record takes subscriber ID and event ID, and returns rows for [ReadRecord]. RecordEndsTx says that it rolls back first, which saves
	// a round trip.
	Record       string
	RecordEndsTx bool
	// peek is Record for [Tables.Peek]. It returns no row on a replica, which may still have a claim that an operator has deleted.
	// It is empty if the dialect cannot promise that.
	peek string
	// Produce takes what [Tables.ProducedArgs] returns. It inserts nothing if the marked transaction was rolled back.
	Produce string
	// produceSize is how many messages Produce inserts at once.
	produceSize int

	// deleteProduced takes a keyList.
	deleteProduced              string
	forgetProduced, forgetClaim string
	unpublished                 string
	stats                       string
	// statsLimit is the number at which stats stops counting the claims of a subscriber. It is 0 if there is no limit.
	statsLimit int64

	// oldest returns when the last claim of the next batch was made, and purge deletes up to there. The next batch begins there,
	// so that none reads again what the others have left or deleted.
	oldest, purge string

	// subscribersOf takes an event ID.
	subscribersOf string
	// parts takes a boundList. Its rows hold the number of claims up to 60, and the times of the 30th and the 30th last.
	parts string

	// The statements of beginCall run in order until one changes a row.
	beginCall []string

	answerCall, callNotExecuted, readCall, exampleAnswer, openCalls, answerCallByHand, forgetCall string

	saveFailure, failed, forgetFailure, purgeFailures string

	// selfWait finds a session that waits for a lock of an idle transaction, which holds the claim with the mark. It is empty
	// if the dialect has no such query.
	selfWait string
	// rowWaits counts the open transactions of events and those that wait for a row, and returns the most frequent statement of
	// the latter. It may be empty.
	rowWaits string
}
