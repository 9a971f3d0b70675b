package claims

// Statements holds the SQL that a store runs to process events. If you add a statement, also add an
// operation that runs it to the costtest package.
type Statements struct {
	// Claim inserts a claim. It takes [Args] and returns a row for [Claimed.Columns], or no row for
	// a duplicate. MySQL has no RETURNING, so there it returns the same values through the insert
	// ID, and fails for a duplicate.
	Claim string

	// PrepareSession configures a connection. The store runs it when [Claimed.IsNewSession] is set.
	PrepareSession string

	// ClaimOthers inserts the remaining claims of a batch, with the same time as the first. On
	// PostgreSQL, it takes [OthersArgs].
	ClaimOthers string

	// records is the batch counterpart of Record, and reads the claims in a [tables.KeyList]. Each
	// row has the event ID, time, topic, fingerprint and ordering key, whether the event has stored
	// messages, and whether the server has synchronous standbys.
	records string

	// proof reads a claim's mark for [Claimed.Verify], and takes [Args]. It's empty except on
	// Vitess.
	proof string

	// Record reads a claim and its stored messages. It takes the subscriber ID and event ID, and
	// returns rows for [ReadRecord].
	Record string

	// RecordEndsTx is set if Record starts by rolling back the transaction, which saves a duplicate
	// a round trip.
	RecordEndsTx bool

	// peek is the variant of Record that [Table.Peek] uses. It returns no rows on a replica, which
	// may still have a claim that an operator has deleted. It's empty if the dialect can't
	// guarantee that.
	peek string

	// Produce stores the messages that a handler returned, and takes arguments from
	// [Table.ProducedArgs]. It inserts nothing if the claim has been rolled back.
	//
	// $1 and $2 are the subscriber ID and event ID, and $3 is the number of preceding messages. $4
	// to $6 are the UUID, metadata and payload (arrays on PostgreSQL), and $7 is the
	// [Claimed.Mark].
	Produce string

	// produceSize is the maximum number of messages that Produce inserts at once.
	produceSize int

	// deleteProduced deletes the stored messages of the events in a [tables.KeyList].
	deleteProduced string

	// selfWait takes a claim's mark and looks for a session that is blocked by the claim's idle
	// transaction. It returns the blocked statement and the transaction's last statement. It's
	// empty if the dialect has no such query.
	selfWait string

	// rowWaits returns the number of open event transactions, how many of them are waiting for a
	// row lock, and the statement that most of those are running. It's empty if the dialect has no
	// such query.
	rowWaits string
}
