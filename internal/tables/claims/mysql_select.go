package claims

import (
	"context"
	"database/sql"
	"errors"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// CanInsertAndSelect reports whether [Table.InsertAndSelect] works for a transaction at this level.
//
// It takes MySQL with multi-statement queries, and an explicit Read Committed. At a higher level,
// the read would fix the handler's snapshot or take locks. Even if Read Committed is the pool's
// default, an earlier handler may have changed that for its session.
func (t *Table) CanInsertAndSelect(level sql.IsolationLevel) bool {
	d, isMySQL := t.dialect.(mySQL)
	return isMySQL && d.HasMultiStatements() && level == sql.LevelReadCommitted
}

// InsertAndSelect is like [Table.Insert] at Read Committed, but also runs a query in the same round
// trip and scans its only column into dest. The query must have no outer FROM clause. It's a separate
// statement, so it sees whatever was committed while the insert was waiting for a lock.
func (t *Table) InsertAndSelect(
	ctx context.Context, conn tables.Conn, claim idempotency.Claim, query tables.BoundSQL, dest any,
) (Claimed, error) {
	d, isMySQL := t.dialect.(mySQL)
	if !isMySQL {
		return Claimed{}, errors.ErrUnsupported
	}

	// Drivers don't report an insert ID along with rows, so the query has to select it.
	script := d.atLevel(sql.LevelReadCommitted, t.Claim+";\n$6, last_insert_id() limit 1")

	var insertID int64
	err := conn.Scan(ctx, script, append(Args(claim), query), dest, &insertID)
	if d.IsDuplicate(err) {
		return Claimed{}, sql.ErrNoRows
	}
	if errors.Is(err, sql.ErrNoRows) {
		// Callers would take this error to mean a duplicate.
		return Claimed{}, errors.New("the query sent along with the event's claim returned no rows")
	}
	if err != nil {
		return Claimed{}, err
	}

	result := decodeInsertID(insertID)
	claimed := result.claimed()
	claimed.IsNewSession = result.sessionNeedsSetup
	return claimed, nil
}
