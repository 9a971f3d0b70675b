package sqlstore

import (
	"context"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
)

// database/sql sends one statement at a time. If the driver is pgx, the store goes around
// database/sql and pipelines its statements, so that the claim and the commit each take a single
// round trip. The statements are the same ones that package postgres sends.

// beginPipelined implements [tx.prepareForHandler] for pgx. It returns [sql.ErrNoRows] for a
// duplicate.
func (t *tx) beginPipelined(ctx context.Context, c idempotency.Claim) error {
	statements := []drivers.Statement{
		{Text: claims.Begin(t.Level)},
		{Text: t.store.parts.Claims.Claim, Args: claims.Args(c), To: t.claimed.Columns()},
	}

	// The gate is parking's check for a parked event with the same ordering key or event ID. It's a
	// separate statement so that it sees events that were parked while the insert was waiting for a
	// lock.
	gate := t.store.parts.Parked.GateFrom(ctx)
	if gate != nil {
		query, args, dest := t.store.parts.Parked.GateQuery(gate, c.EventID)
		statements = append(statements, drivers.Statement{Text: query, Args: args, To: []any{dest}})
	}

	// If the handler is likely to call Begin, creating a spare savepoint now saves it a round trip.
	if t.ExpectsBegin() {
		statements = append(statements, drivers.Statement{Text: t.AddSpareSavepoint()})
	}

	if _, err := t.pgx.Send(ctx, statements); err != nil {
		return err
	}
	if gate != nil {
		gate.IsChecked = true
	}

	return t.prepareSession(ctx)
}

// commitPipelined implements [tx.tryCommit] for pgx.
func (t *tx) commitPipelined(ctx context.Context, produced []*message.Message) (commitAttempt, error) {
	attempt := commitAttempt{startedAt: time.Now(), mayHaveBeenSent: true}
	var statements []drivers.Statement

	// To save a round trip, the handler's last savepoint may have been left as a spare for COMMIT
	// to release. It could be read-only, so release it first if there are messages to insert.
	release := t.TakeSpareSavepoint()
	if release != "" && len(produced) > 0 {
		statements = append(statements, drivers.Statement{Text: release})
	}

	checkIndex := len(statements)
	statements = append(statements, drivers.Statement{Text: claims.Check, Args: []any{t.claimed.Mark}})
	for _, args := range t.store.parts.Claims.ProducedArgs(t.key, t.claimed.Mark, produced) {
		statements = append(statements, drivers.Statement{Text: t.store.parts.Claims.Produce, Args: args})
	}
	statements = append(statements, drivers.Statement{Text: "commit"})

	// A failed check is recognized by its position, because a deferred trigger can make COMMIT fail
	// with the same error code.
	succeeded, err := t.pgx.Send(ctx, statements)
	if succeeded == checkIndex {
		return attempt, claims.CheckError(err)
	}
	return attempt, err
}
