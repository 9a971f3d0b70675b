package tables

// Statements are the texts that stores send. Their arguments first appear in ascending order, because some drivers of SQLite
// bind them in that order. TestCost in sqlstore/drivertest must execute each of them.
type Statements struct {
	// Claim takes subscriber ID, event ID, topic and fingerprint. It returns a mark of the transaction, the time of
	// the claim and whether the session needs PrepareSession, or no row for a duplicate.
	Claim, PrepareSession string
	// Record takes subscriber ID and event ID, and returns rows for [ReadRecord]. RecordEndsTx says that it rolls back first, which saves
	// a round trip.
	Record       string
	RecordEndsTx bool
	// Produce takes what [Tables.ProducedArgs] returns. It inserts nothing if the marked transaction was rolled back.
	Produce     string
	produceSize int // how many messages it inserts at once

	deleteProduced              string // takes a keyList
	forgetProduced, forgetClaim string
	unpublished                 string
	stats                       string
	statsLimit                  int64 // from which on stats has not counted all claims of a subscriber; 0 for none

	// oldest returns when the last claim of the next batch was made, and purge deletes up to there. The next batch begins there,
	// so that none reads again what the others have left or deleted.
	oldest, purge string

	subscribersOf string // an event ID
	parts         string // takes a boundList. Its rows hold the number of claims up to 60, and the times of the 30th and the 30th last.

	beginCall []string // of which each is for the case that the one before has changed no row

	answerCall, callNotExecuted, readCall, exampleAnswer, openCalls, answerCallByHand, forgetCall string

	saveFailure, trimFailures, failed, forgetFailure, purgeFailures string

	// selfWait finds a session that waits for a lock of an idle transaction, which holds the claim with the mark. Empty where that
	// cannot be.
	selfWait string
}
