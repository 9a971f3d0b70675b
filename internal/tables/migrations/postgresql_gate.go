package migrations

import (
	"context"
	"database/sql"
	"errors"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// gateFunction is the SQL function that parking uses to check whether an event has to wait
// behind a parked one. Tools that only understand tables leave it out when they copy a schema.
const gateFunction = "idempotency_parked_gate"

// restoreGateFunction recreates [gateFunction] if it's missing. A failure is only logged, because a
// service that doesn't use parking works without the function. Only an outage is returned.
func restoreGateFunction(ctx context.Context, t *tables.Tables, db *sql.DB) error {
	function := t.Schema + gateFunction

	// A refusal can be ignored because package parking checks for the function again at startup.
	var isMissing bool
	err := tables.TryOptional(ctx, db, func() error {
		return db.QueryRowContext(ctx, "select to_regprocedure($1) is null", function+"(text, text)").Scan(&isMissing)
	})
	if errors.Is(err, tables.ErrUnavailable) {
		return err
	}
	if !isMissing {
		return nil
	}

	log := t.Log(ctx).With("function", function)
	err = tables.TryOptional(ctx, db, func() error {
		return createGateFunction(ctx, t, db)
	})
	if errors.Is(err, tables.ErrUnavailable) {
		return err
	}
	if err != nil {
		log.WarnContext(ctx,
			"idempotency: the SQL function that parking needs is missing and couldn't be recreated; "+
				"if you use parking, run idempotency migrate as the role that owns the tables",
			"err", err)
		return nil
	}
	log.WarnContext(ctx, "idempotency: recreated the SQL function that parking needs, which was missing; "+
		"make sure your migration tool doesn't drop it (see docs/guides/orms.md#migrations-with-atlas-or-bun)")
	return nil
}

// createGateFunction splits the parking steps at blank lines, and reruns only the paragraphs that
// mention the function. Rerunning the others would lock the tables and repeat their grants.
func createGateFunction(ctx context.Context, t *tables.Tables, db *sql.DB) error {
	steps, err := Parking.Steps(t.Dialect, t.Schema)
	if err != nil {
		return err
	}

	tx, err := beginWithMigrationLock(ctx, db, t.Schema)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()

	script := strings.Join(steps, "\n\n")
	for paragraph := range strings.SplitSeq(script, "\n\n") {
		if !strings.Contains(paragraph, gateFunction) {
			continue
		}
		if _, err := tx.ExecContext(ctx, paragraph); err != nil {
			return err
		}
	}
	return tx.Commit()
}
