package claims

import (
	"context"
	"database/sql"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// DryRunReads checks the statement that reads an event's record, so that a broken setup is found at
// startup. It uses EXPLAIN, which makes the database check columns, keys and privileges without
// changing anything. Errors wrap [idempotency.ErrSetup], unless they're temporary.
func (t *Table) DryRunReads(ctx context.Context, conn tables.Conn) error {
	var key idempotency.Key
	return dryRun(ctx, conn, t.Record, key.SubscriberID, key.EventID)
}

// DryRunWrites is like [Table.DryRunReads] for the statements that write claims and messages.
func (t *Table) DryRunWrites(ctx context.Context, conn tables.Conn) error {
	// Nothing is executed, so an empty claim is enough to supply the arguments.
	var claim idempotency.Claim

	if err := dryRun(ctx, conn, t.Claim, Args(claim)...); err != nil {
		return err
	}

	// Unlike the other arguments, the mark can't be empty, because some databases parse it as a
	// date.
	const mark = "2000-01-01"
	oneMessage := []*message.Message{{}}
	produceArgs := t.ProducedArgs(claim.Key, mark, oneMessage)[0]
	if err := dryRun(ctx, conn, t.Produce, produceArgs...); err != nil {
		return err
	}

	return dryRun(ctx, conn, t.deleteProduced, tables.KeyList{{claim.SubscriberID, claim.EventID}})
}

// dryRun has the database plan the last statement in query. Any earlier ones only manage the
// transaction or the session.
func dryRun(ctx context.Context, conn tables.Conn, query string, args ...any) error {
	err := tables.RetryWhileBusy(ctx, func() error {
		_, err := conn.ExecContext(ctx, "explain "+tables.LastStatement(query), args...)
		return err
	})
	if err != nil {
		return tables.AsSetupError(err)
	}
	return nil
}

// Levels reads the pool's default isolation level and combines it with named, the levels set with
// WithIsolation. The result chooses the level of each handler's transaction.
func (t *Table) Levels(ctx context.Context, named map[string]sql.IsolationLevel) (*handlertx.Levels, error) {
	var levels *handlertx.Levels
	err := t.tables.Access(func(db *sql.DB) error {
		var err error
		levels, err = t.dialect.readLevels(ctx, db, named)
		return err
	})
	return levels, tables.WrapError("read the isolation level", err)
}

// HasAny reports whether a subscriber has any claims in a schema, which needn't be the store's own.
// The schema must be quoted and end with a dot.
func (t *Table) HasAny(ctx context.Context, schema, subscriberID string) (bool, error) {
	// Without the ORDER BY, PostgreSQL may scan the table for a match instead of using the index.
	const query = `select topic from {schema}idempotency_claim where subscriber_id = $1 order by claimed_at desc limit 1`
	fillSchema := tables.In(schema)

	topics, err := t.tables.ReadStrings(ctx, fillSchema(query), subscriberID)
	return len(topics) > 0, tables.WrapError("check for existing claims", err)
}

// NextSubscriber returns the first subscriber ID with claims that sorts after the given one, or ""
// if there is none. Asking for one at a time avoids reading every claim.
func (t *Table) NextSubscriber(ctx context.Context, after string) (string, error) {
	const query = `select subscriber_id from {schema}idempotency_claim where subscriber_id > $1 order by subscriber_id limit 1`

	ids, err := t.tables.ReadStrings(ctx, query, after)
	if len(ids) == 0 {
		return "", tables.WrapError("list the subscriber IDs", err)
	}
	return ids[0], nil
}

// RecentTopics returns the topics of a subscriber's newest claims, except those of discarded events.
func (t *Table) RecentTopics(ctx context.Context, subscriberID string) ([]string, error) {
	useIndex := tables.Choose(t.tables.Dialect, "", " force index (idempotency_claim_age)", "")
	query := `select topic from {schema}idempotency_claim` + useIndex +
		` where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 20`

	topics, err := t.tables.ReadStrings(ctx, query, subscriberID, parked.DiscardedPrefix+"%")
	return topics, tables.WrapError("read a subscriber's topics", err)
}
