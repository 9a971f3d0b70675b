package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// This file deals with tables that a tool has dropped or copied in part, or that a deployment has left in another schema.

// findClaim returns nil if the table of claims has a row, and [sql.ErrNoRows] if it is empty.
func findClaim(ctx context.Context, db *sql.DB, quoted string) error {
	return db.QueryRowContext(ctx, "select 1 from "+quoted+claimTable+" limit 1").Scan(new(int))
}

// noVersion returns the error for a store of version 0. The folder of a migration tool may already have all steps, so both errors also
// name a fix that does not depend on it.
func noVersion(ctx context.Context, kind tables.Dialect, db *sql.DB, quoted string) error {
	if err := findClaim(ctx, db, quoted); err == nil || errors.Is(err, sql.ErrNoRows) {
		return fmt.Errorf("%w: table %s%s has no recorded version, as after a dump without comments or rows; run Migrate, which keeps its claims",
			idempotency.ErrSetup, quoted, claimTable)
	}
	var elsewhere string
	if others := nameOtherSchemas(ctx, kind, db, quoted); others != "" {
		elsewhere = ", but there is one in " + others
	}
	return fmt.Errorf("%w: table %s%s does not exist%s; for a new service, run Migrate, or apply the file of idempotency write-migrations; "+
		"if the service has run before with this library, restore its tables or name their schema, because old events count as new in empty tables",
		idempotency.ErrSetup, quoted, claimTable, elsewhere)
}

// MaxNamedSchemas bounds the schemas in a message, because there may be one for each tenant.
const MaxNamedSchemas = 5

// nameOtherSchemas returns the first few of [OtherSchemas]. They only add to a message, so an error does not matter.
func nameOtherSchemas(ctx context.Context, kind tables.Dialect, db *sql.DB, quoted string) string {
	others, _ := OtherSchemas(ctx, kind, db, quoted)
	return strings.Join(others[:min(len(others), MaxNamedSchemas)], ", ")
}

// There may be a table of claims for each tenant, so these queries have a limit. The default schema comes first, because a service
// that adds WithSchema has come from there.
const (
	schemasOnPostgreSQL = `select quote_ident(n.nspname) from pg_class c join pg_namespace n on n.oid = c.relnamespace
		where c.relname = 'idempotency_claim' and c.relkind in ('r', 'p') and has_schema_privilege(n.oid, 'usage') and has_table_privilege(c.oid, 'select')
		order by n.nspname <> all (current_schemas(false) || 'public'::name), c.oid desc limit 100`
	schemasOnMySQL = "select concat('`', replace(table_schema, '`', '``'), '`') from information_schema.tables where table_name = 'idempotency_claim'" +
		" order by table_schema <> database(), table_schema limit 100"
)

// OtherSchemas returns the quoted schemas, without a dot, in which the role can see a further table of claims.
func OtherSchemas(ctx context.Context, kind tables.Dialect, db *sql.DB, quoted string) (others []string, err error) {
	if kind.IsEmbedded() {
		return nil, nil
	}
	if kind != (tables.PostgreSQL{}) {
		// The catalogue of Vitess has the databases of one tablet, whose names are not those of the keyspaces.
		if _, isVitess, err := tables.FindVitess(ctx, db); isVitess || err != nil {
			return nil, err
		}
	}
	rows, err := db.QueryContext(ctx, tables.Choose(kind, schemasOnPostgreSQL, schemasOnMySQL, ""))
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()
	for rows.Next() {
		var name string
		if rows.Scan(&name) == nil && name != withoutDot(quoted) {
			others = append(others, name)
		}
	}
	return others, rows.Err()
}

// gateFunction is the part of parking that is not a table. Tools that only know tables leave it out when they copy a schema.
const gateFunction = "idempotency_parked_gate"

// restoreGate creates the function of parking on PostgreSQL if it is missing. A service that does not park works without it, so a
// failure is only logged.
func restoreGate(ctx context.Context, t *tables.Tables, db *sql.DB) {
	var isMissing bool
	// Package parking checks the function when it starts, so an error needs no line here.
	_ = db.QueryRowContext(ctx, "select to_regprocedure($1) is null", t.Schema+gateFunction+"(text, text)").Scan(&isMissing)
	if !isMissing {
		return
	}
	log := t.Log(ctx).With("function", t.Schema+gateFunction)
	if err := createGate(ctx, t, db); err != nil {
		log.WarnContext(ctx, "idempotency: the function of parking was not restored; if you use parking, run idempotency migrate as the owner of the tables", "err", err)
		return
	}
	log.WarnContext(ctx, "idempotency: restored the missing function of parking; keep your migration tool away from it, as docs/guides/orms.md shows")
}

// createGate executes only the paragraphs of the steps that name the function. The others would lock the tables and repeat grants.
func createGate(ctx context.Context, t *tables.Tables, db *sql.DB) error {
	steps, err := Parking.Steps(t.Dialect, t.Schema)
	if err != nil {
		return err
	}
	lock, err := lockMigration(ctx, db, t.Schema)
	if err != nil {
		return err
	}
	defer func() { _ = lock.Rollback() }()
	for paragraph := range strings.SplitSeq(strings.Join(steps, "\n\n"), "\n\n") {
		if !strings.Contains(paragraph, gateFunction) {
			continue
		}
		if _, err := lock.ExecContext(ctx, paragraph); err != nil {
			return err
		}
	}
	return lock.Commit()
}
