package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// This file helps users work out why their tables are missing. A tool may have dropped them or
// copied only part of them, or an earlier deployment may have left them in another schema.

// MaxNamedSchemas is the most schemas that an error or log line lists, since a database may have
// one per tenant.
const MaxNamedSchemas = 5

// These queries list the schemas that contain a claims table, with a limit because there may be one
// per tenant. The default schema sorts first, since that's where the old tables are if a service
// has just added WithSchema.
const (
	postgreSQLClaimSchemasQuery = `select quote_ident(n.nspname) from pg_class c join pg_namespace n on n.oid = c.relnamespace
		where c.relname = 'idempotency_claim' and c.relkind in ('r', 'p') and has_schema_privilege(n.oid, 'usage') and has_table_privilege(c.oid, 'select')
		order by n.nspname <> all (current_schemas(false) || 'public'::name), c.oid desc limit 100`

	mySQLClaimSchemasQuery = "select concat('`', replace(table_schema, '`', '``'), '`') from information_schema.tables where table_name = 'idempotency_claim' order by table_schema <> database(), table_schema limit 100"
)

// delayedTableName matches a table of delayed messages, with or without its schema. It captures the
// outbox's name, which is empty for the default outbox.
var delayedTableName = regexp.MustCompile(`idempotency_(?:(\w+)_)?outbox` + DelayedSuffix + `$`)

// MissingOutboxError returns the error to report when an outbox's table, or the table for its
// delayed messages, doesn't exist.
func MissingOutboxError(table string) error {
	if match := delayedTableName.FindStringSubmatch(table); match != nil {
		return missingDelayedTableError(table, match[1])
	}

	return fmt.Errorf("%w: table %s does not exist; "+
		"run Migrate, or add it to your migrations with idempotency write-migrations --outbox, "+
		"or --outbox=NAME if it has a name; "+
		"if your tool has applied that file before, the table was lost, so restore it or run outbox.Migrate",
		idempotency.ErrSetup, table)
}

func missingDelayedTableError(table, outboxName string) error {
	outboxFlag := "--outbox"
	if outboxName != "" {
		outboxFlag += "=" + outboxName
	}

	return fmt.Errorf("%w: table %s does not exist, and WithDelays needs it; "+
		"run outbox.Migrate with the same options, including WithDelays, "+
		`or add the table to your migrations with "idempotency write-migrations DIALECT DIR %s --delays", `+
		"setting IDEMPOTENCY_SCHEMA if the outbox is not in the default schema; "+
		"if your tool has applied that file before, the table was lost, so restore it or run outbox.Migrate",
		idempotency.ErrSetup, table, outboxFlag)
}

// missingVersionError explains why the store has no recorded version. Both messages offer a fix
// other than write-migrations, which does nothing if the user's folder already contains every step.
func missingVersionError(ctx context.Context, dialect tables.Dialect, db *sql.DB, schemaPrefix string) error {
	// If the query succeeds, the table exists and only its version is missing.
	if _, err := hasAnyClaim(ctx, db, schemaPrefix); err == nil {
		return fmt.Errorf("%w: table %s%s has no recorded version, as after a dump without comments or rows; "+
			"run Migrate, which keeps its claims",
			idempotency.ErrSetup, schemaPrefix, claimTable)
	}

	var elsewhere string
	others := describeOtherSchemas(ctx, dialect, db, schemaPrefix)
	if others != "" {
		elsewhere = ", but there is one in " + others
	}
	return fmt.Errorf("%w: table %s%s does not exist%s; "+
		"for a new service, run Migrate, or apply the file of idempotency write-migrations; "+
		"if the service has run before with this library, restore its tables or name their schema, "+
		"because old events count as new in empty tables",
		idempotency.ErrSetup, schemaPrefix, claimTable, elsewhere)
}

// hasAnyClaim reports whether the claims table has at least one row. It returns an error if the
// table doesn't exist.
func hasAnyClaim(ctx context.Context, db *sql.DB, schemaPrefix string) (bool, error) {
	err := tables.TryOptional(ctx, db, func() error {
		return db.QueryRowContext(ctx, "select 1 from "+schemaPrefix+claimTable+" limit 1").Scan(new(int))
	})
	if errors.Is(err, sql.ErrNoRows) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return true, nil
}

// describeOtherSchemas returns the first few of [OtherSchemas] as a comma-separated list.
func describeOtherSchemas(ctx context.Context, dialect tables.Dialect, db *sql.DB, schemaPrefix string) string {
	// The list is only a hint in another message, so a failure isn't worth reporting.
	var others []string
	_ = tables.TryOptional(ctx, db, func() error {
		var err error
		others, err = OtherSchemas(ctx, dialect, db, schemaPrefix)
		return err
	})
	if len(others) > MaxNamedSchemas {
		others = others[:MaxNamedSchemas]
	}
	return strings.Join(others, ", ")
}

// OtherSchemas returns the schemas, apart from the given one, in which the role can see a claims
// table. The names are quoted and have no trailing dot.
func OtherSchemas(ctx context.Context, dialect tables.Dialect, db *sql.DB, schemaPrefix string) ([]string, error) {
	if dialect.IsEmbedded() {
		return nil, nil
	}
	if isPostgreSQL(dialect) {
		return querySchemasExcept(ctx, db, postgreSQLClaimSchemasQuery, withoutDot(schemaPrefix))
	}

	_, isVitess, err := tables.FindVitess(ctx, db)
	if err != nil {
		return nil, err
	}
	if isVitess {
		// Vitess's catalog lists the databases of a single tablet, whose names don't match the
		// keyspaces.
		return nil, nil
	}
	return querySchemasExcept(ctx, db, mySQLClaimSchemasQuery, withoutDot(schemaPrefix))
}

// querySchemasExcept returns the names that query selects, skipping the excluded one and any that
// can't be scanned.
func querySchemasExcept(ctx context.Context, db *sql.DB, query, excluded string) ([]string, error) {
	rows, err := db.QueryContext(ctx, query)
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()

	var names []string
	for rows.Next() {
		var name string
		if err := rows.Scan(&name); err != nil {
			continue
		}
		if name != excluded {
			names = append(names, name)
		}
	}
	return names, rows.Err()
}
