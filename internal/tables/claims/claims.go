// Package claims provides the steps of an event's transaction. A store puts them together in this
// order:
//
//  1. [Table.Insert] begins the transaction and inserts the claim. If the event is a duplicate, the
//     store reads the existing claim with [ReadRecord] and stops.
//  2. The handler runs in the transaction.
//  3. [Claimed.Verify] and [Table.Check] verify that the transaction still holds the claim, since
//     the handler or the database may have ended it.
//  4. [Statements.Produce] stores the messages that the handler returned.
//  5. [Table.Commit] commits.
//
// With pgx, the stores send the same [Statements] themselves, in batches that save round trips.
package claims

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Table gives access to a store's claims. It's safe for concurrent use.
type Table struct {
	Statements

	dialect dialect
	tables  *tables.Tables
	replays replayDetector
	hotRows hotRowDetector
}

// New returns the claim table in t, with statements for t's dialect and schema.
func New(t *tables.Tables) (*Table, error) {
	d := dialectOf(t.Dialect)

	statements, err := tables.Build(t, d.placeholders(), func(fill tables.Filler) Statements {
		s := d.statements(fill)
		if t.Sharding != nil {
			s.Produce = fill(shardedProduce, "onShard")
		}
		return s
	})
	if err != nil {
		return nil, err
	}

	return &Table{dialect: d, Statements: statements, tables: t}, nil
}

// Insert begins a handler's transaction and inserts the claim. If another transaction is inserting
// the same claim, it waits for that one to end. It returns [sql.ErrNoRows] if the event is a
// duplicate.
//
// The caller must end the transaction, even after an error.
func (t *Table) Insert(
	ctx context.Context,
	conn tables.Conn,
	claim idempotency.Claim,
	level sql.IsolationLevel,
) (Claimed, error) {
	args := Args(claim)

	claimed, err := t.dialect.beginWithClaim(ctx, conn, t.Claim, args, level)
	claimed.proofQuery = t.proof
	claimed.proofArgs = args

	if t.tables.IsDuplicate(err) {
		return claimed, sql.ErrNoRows
	}
	return claimed, err
}

// Check returns handlertx.ErrEnded if the current transaction isn't the one that inserted the
// claim with the given [Claimed.Mark]. On MySQL, that check is left to [Table.Commit].
func (t *Table) Check(ctx context.Context, conn *sql.Conn, mark string) error {
	return t.dialect.Check(ctx, conn, mark)
}

// Commit commits the transaction. Call [Table.Check] first, and expect handlertx.ErrEnded from
// either.
func (t *Table) Commit(ctx context.Context, conn *sql.Conn) error {
	return t.dialect.Commit(ctx, conn)
}

// IsGone reports whether a failed statement has rolled back the whole transaction. The caller must
// still roll back if so, because on SQLite the check begins a new transaction.
func (t *Table) IsGone(ctx context.Context, conn *sql.Conn) bool {
	return t.dialect.IsGone(ctx, conn)
}

// Args returns the arguments for [Statements.Claim].
func Args(claim idempotency.Claim) []any {
	fingerprint, orderingKey := tables.Nullable(claim.Fingerprint), tables.KeyArg(claim.OrderingKey)
	return []any{claim.SubscriberID, claim.EventID, claim.Topic, fingerprint, orderingKey}
}

// ErrPurged means that an insert found an existing claim, but the claim was deleted before it could
// be read.
var ErrPurged = errors.New("the claim was purged while it was being read")

// WrapInvalidKey takes an error from inserting or reading a claim, and wraps it in
// [idempotency.ErrInvalidKey] if the database can't store the key. It returns other errors
// unchanged.
func WrapInvalidKey(err error) error {
	if sqlstate.IsDataException(err) {
		return fmt.Errorf("%w: the database can't store this ID: %w", idempotency.ErrInvalidKey, err)
	}
	return err
}

// Claimed describes a claim that has just been inserted.
type Claimed struct {
	// Mark is At in a text format that the database can parse whatever the session's settings.
	// Later statements use it to recognize the transaction that inserted the claim.
	Mark string

	// At is the time of the claim, by the database's clock.
	At time.Time

	// IsNewSession is set if the connection still needs [Statements.PrepareSession].
	IsNewSession bool

	// proofQuery and proofArgs are what [Claimed.Verify] runs. The query is empty except on Vitess.
	proofQuery string
	proofArgs  []any
}

// Columns returns the scan destinations for the row that [Statements.Claim] returns.
func (c *Claimed) Columns() []any {
	return []any{claimTimeScanner{to: c}, &c.IsNewSession}
}

// claimTimeScanner scans the time of a claim into both [Claimed.Mark] and [Claimed.At].
type claimTimeScanner struct {
	to *Claimed
}

// Scan implements [sql.Scanner].
func (s claimTimeScanner) Scan(value any) error {
	var text sql.NullString
	if err := text.Scan(value); err != nil {
		return err
	}

	// PostgreSQL returns the time as a JSON string.
	s.to.Mark = strings.Trim(text.String, `"`)
	return tables.Timestamp{To: &s.to.At}.Scan(s.to.Mark)
}
