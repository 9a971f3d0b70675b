package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// gateFunction is the SQL function that parking uses to check whether an event has to wait
// behind a parked one. Tools that only understand tables leave it out when they copy a schema.
const gateFunction = "idempotency_parked_gate"

// restoreGateFunction recreates [gateFunction] if it's missing.
func restoreGateFunction(ctx context.Context, db *sql.DB, log *slog.Logger, schemaPrefix string) error {
	function := schemaPrefix + gateFunction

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

	err = Parking.change(ctx, log, func() error { return createGateFunction(ctx, db, schemaPrefix) })
	if err != nil {
		return fmt.Errorf("the SQL function %s is missing: %w", function, err)
	}

	log.WarnContext(ctx, "idempotency: recreated the SQL function that parking needs, which was missing; "+
		"make sure your migration tool doesn't drop it (see docs/guides/orms.md#migrations-with-atlas-or-bun)",
		"function", function)
	return nil
}

// createGateFunction splits the parking steps at blank lines, and reruns only the paragraphs that
// mention the function. Rerunning the others would lock the tables and repeat their grants.
func createGateFunction(ctx context.Context, db *sql.DB, schemaPrefix string) error {
	steps, err := Parking.Steps(tables.PostgreSQL{}, schemaPrefix)
	if err != nil {
		return err
	}

	tx, err := beginWithMigrationLock(ctx, db, schemaPrefix)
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
