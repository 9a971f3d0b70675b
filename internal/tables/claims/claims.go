// Package claims runs the transaction of an event, from the insert of its claim to the commit with the messages that it produced.
package claims

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Table holds the claims of a store. It is safe for concurrent use.
type Table struct {
	dialect
	Statements
	tables  *tables.Tables
	replays replays
	hotRows hotRows
}

// New returns the claims in the tables.
func New(t *tables.Tables) (*Table, error) {
	d := dialectOf(t.Dialect)
	s, err := tables.Build(t, d.marks(), func(in tables.Filler) Statements {
		s := d.statements(in)
		if t.Sharding != nil {
			s.Produce = in(shardedProduce, "onShard")
		}
		return s
	})
	return &Table{dialect: d, Statements: s, tables: t}, err
}

// Rehearse returns an error that wraps [idempotency.ErrSetup] if the database would refuse the statements of an event.
func (t *Table) Rehearse(ctx context.Context, conn tables.Conn, onlyReads bool) error {
	type statement struct {
		text string
		args []any
	}
	// The database checks columns, keys and privileges when it plans a statement. That is the last one of a text.
	statements := []statement{
		{t.Record, []any{"", ""}},
		{t.Claim, []any{"", "", "", nil}},
		// The mark must be a date, because some dialects read it as one.
		{t.Produce, t.ProducedArgs(idempotency.Key{}, "2000-01-01", []*message.Message{{}})[0]},
		{t.deleteProduced, []any{tables.KeyList{{"", ""}}}},
	}
	if onlyReads {
		statements = statements[:1]
	}
	for _, statement := range statements {
		err := tables.UntilFree(ctx, func() error {
			_, err := conn.ExecContext(ctx, "explain "+tables.LastStatement(statement.text), statement.args...)
			return err
		})
		if err != nil {
			return fmt.Errorf("%w: %w", idempotency.ErrSetup, err)
		}
	}
	return nil
}

// HasAny reports whether a subscriber has a claim in a quoted schema.
func (t *Table) HasAny(ctx context.Context, quoted, subscriberID string) (bool, error) {
	// Without the order, PostgreSQL may scan the table for the first match.
	query := tables.In(quoted)("select topic from {schema}idempotency_claim where subscriber_id = $1 order by claimed_at desc limit 1")
	topics, err := t.tables.ReadTexts(ctx, query, subscriberID)
	return len(topics) > 0, tables.Describe("look for a subscriber's claims", err)
}

// Levels returns what chooses the isolation level of handlers' transactions.
func (t *Table) Levels(ctx context.Context, named map[string]sql.IsolationLevel) (levels *handlertx.Levels, err error) {
	err = t.tables.Access(func(db *sql.DB) error {
		levels, err = t.levels(ctx, db, named)
		return err
	})
	return levels, tables.Describe("read the isolation level", err)
}

// Claimed is what the database returns for a new claim, see [Statements].
type Claimed struct {
	// Mark is At as a text that the database reads in any session. It identifies the transaction that has inserted the claim.
	Mark         string
	At           time.Time
	IsNewSession bool

	// These fields are the query of [Claimed.Prove].
	proof string
	args  []any
}

// Columns returns the destinations for the row of [Statements.Claim].
func (c *Claimed) Columns() []any { return []any{c, &c.IsNewSession} }

// Scan implements [sql.Scanner] for the time of the claim.
func (c *Claimed) Scan(value any) error {
	var text sql.NullString
	err := text.Scan(value)
	c.Mark = strings.Trim(text.String, `"`)
	return cmp.Or(err, tables.Timestamp{To: &c.At}.Scan(c.Mark))
}

// Insert begins a handler's transaction and executes [Statements.Claim]. It returns [sql.ErrNoRows] for a duplicate.
func (t *Table) Insert(ctx context.Context, conn tables.Conn, c idempotency.Claim, level sql.IsolationLevel) (Claimed, error) {
	args := Args(c)
	claimed, err := t.beginWithClaim(ctx, conn, t.Claim, args, level)
	claimed.proof, claimed.args = t.proof, args
	if t.tables.IsDuplicate(err) {
		err = sql.ErrNoRows
	}
	return claimed, err
}

// isolation returns the clause that sets a level, or "" for the pool's.
func isolation(level sql.IsolationLevel) string {
	if level == sql.LevelDefault {
		return ""
	}
	return " isolation level " + tables.LevelName(level)
}

func scanClaim(ctx context.Context, conn tables.Conn, text string, args []any) (c Claimed, err error) {
	err = conn.Scan(ctx, text, args, c.Columns()...)
	return c, err
}

// Args returns the arguments of [Statements.Claim].
func Args(c idempotency.Claim) []any {
	return []any{c.SubscriberID, c.EventID, c.Topic, tables.Nullable(c.Fingerprint)}
}

var errPurged = errors.New("the claim was purged while it was being read")

// Explain returns why an event is neither new nor has a record.
func Explain(record *idempotency.Record, err error) error {
	if sqlstate.IsDataException(err) {
		return fmt.Errorf("%w: the database cannot store it: %w", idempotency.ErrInvalidKey, err)
	}
	if err == nil && record == nil {
		return errPurged
	}
	return err
}
