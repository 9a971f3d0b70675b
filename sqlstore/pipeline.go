package sqlstore

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
)

// On a connection of pgx, all statements before the handler share one round trip, and so do all after it. They are the same as those
// of package postgres.

// claimAtOnce is [tx.claimInSteps] for pgx.
func (t *tx) claimAtOnce(ctx context.Context, c idempotency.Claim) error {
	statements := []drivers.Statement{
		{Text: claims.Begin(t.Level)},
		{Text: t.store.claims.Claim, Args: claims.Args(c), To: t.claimed.Columns()},
	}
	gate := t.store.parked.GateFrom(ctx)
	if gate != nil {
		// As a statement of its own, the gate sees what was parked while the claim waited.
		query, args, answer := t.store.parked.Question(gate, c.EventID)
		statements = append(statements, drivers.Statement{Text: query, Args: args, To: []any{answer}})
	}
	if t.ExpectsBegin() {
		statements = append(statements, drivers.Statement{Text: t.AddSpare()})
	}
	if _, err := t.pgx.Send(ctx, statements); err != nil {
		return err
	}
	if gate != nil {
		gate.IsAnswered = true
	}
	return t.prepareSession(ctx)
}

// commitAtOnce checks that the transaction still holds the claim, stores the messages and commits.
func (t *tx) commitAtOnce(ctx context.Context, produced []*message.Message) error {
	var statements []drivers.Statement
	if release := t.TakeSpare(); release != "" && len(produced) > 0 {
		statements = append(statements, drivers.Statement{Text: release})
	}
	check := len(statements)
	statements = append(statements, drivers.Statement{Text: claims.Check, Args: []any{t.claimed.Mark}})
	for _, args := range t.store.claims.ProducedArgs(t.key, t.claimed.Mark, produced) {
		statements = append(statements, drivers.Statement{Text: t.store.claims.Produce, Args: args})
	}
	succeeded, err := t.pgx.Send(ctx, append(statements, drivers.Statement{Text: "commit"}))
	// A deferred trigger may fail with the same code as the check.
	if succeeded == check {
		return claims.CheckError(err)
	}
	return err
}
