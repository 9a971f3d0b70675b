package claims

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// dialect holds what the transaction of an event does differently on each database.
type dialect interface {
	// marks returns the SQL for the marks in statements.
	marks() tables.Marks
	statements(in tables.Filler) Statements
	// levels returns how the pool isolates transactions, together with the named levels.
	levels(ctx context.Context, db *sql.DB, named map[string]sql.IsolationLevel) (*handlertx.Levels, error)
	// beginWithClaim begins a handler's transaction, executes [Statements.Claim] and reads what it returns.
	beginWithClaim(ctx context.Context, conn tables.Conn, text string, args []any, level sql.IsolationLevel) (Claimed, error)
	// insertOthers executes [Statements.ClaimOthers], and returns how many claims it has inserted.
	insertOthers(ctx context.Context, conn tables.Conn, text string, others []idempotency.Claim, mark string) (int64, error)

	// Check takes the mark that Claim returned, and Commit ends the transaction. One of them returns [handlertx.ErrEnded] unless the
	// current transaction holds the claim.
	Check(ctx context.Context, conn *sql.Conn, mark string) error
	Commit(ctx context.Context, conn *sql.Conn) error
	// IsGone reports whether a failed statement has rolled back the transaction, so that the next one would commit by itself.
	IsGone(ctx context.Context, conn *sql.Conn) bool
}

func dialectOf(d tables.Dialect) dialect {
	switch d := d.(type) {
	case tables.MySQL:
		return mySQL{d}
	case tables.Vitess:
		return vitess{mySQL{d.MySQL}, d}
	case tables.SQLite:
		return sqlite{d}
	}
	return postgreSQL{}
}

// Statements are the texts that stores send for events. Package costtest must execute each of them.
type Statements struct {
	// Claim takes subscriber ID, event ID, topic and fingerprint. It returns the time of the claim and whether
	// the session needs PrepareSession, or no row for a duplicate.
	Claim, PrepareSession string
	// ClaimOthers inserts the further claims of a batch, with the time of the first. On PostgreSQL, it takes what [OthersArgs] returns.
	ClaimOthers string
	// records takes a [tables.KeyList]. For each claim, it returns event ID, time, topic and fingerprint, whether the event has stored
	// messages, and whether the server has synchronous standbys.
	records string
	// proof takes the arguments of Claim, and returns the mark of the claim. Only Vitess has it.
	proof string
	// Record takes subscriber ID and event ID, and returns rows for [ReadRecord]. RecordEndsTx says that it rolls back first, which saves
	// a round trip.
	Record       string
	RecordEndsTx bool
	// peek is Record for [Table.Peek]. It returns no row on a replica, which may still have a claim that an operator has deleted.
	// It is empty if the dialect cannot promise that.
	peek string
	// Produce takes what [Table.ProducedArgs] returns. It inserts nothing if the marked transaction was rolled back.
	Produce string
	// produceSize is how many messages Produce inserts at once.
	produceSize int
	// deleteProduced takes a [tables.KeyList].
	deleteProduced string

	// selfWait finds a session that waits for a lock of an idle transaction, which holds the claim with the mark. It is empty
	// if the dialect has no such query.
	selfWait string
	// rowWaits counts the open transactions of events and those that wait for a row, and returns the most frequent statement of
	// the latter. It may be empty.
	rowWaits string
}
