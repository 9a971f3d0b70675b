package claims

import (
	"context"
	"database/sql"
	"errors"

	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// These conditions match the triggers and functions that may read from a table: those that contain
// a query, call a procedure, or call a function in another database. If the role can't see a
// function's body, the function is assumed to read.
const (
	bodyReads     = " regexp 'select|call|[.][a-z0-9_`]+[(]'"
	triggerReads  = `lower(action_statement)` + bodyReads
	functionReads = `routine_type = 'FUNCTION' and lower(coalesce(routine_definition, 'select'))` + bodyReads
)

// ownRoutinesReadQuery reports whether any trigger or function in the current database may read.
const ownRoutinesReadQuery = `select
		exists (select 1 from information_schema.triggers where event_object_schema = database() and ` + triggerReads + `) or
		exists (select 1 from information_schema.routines where routine_schema = database() and ` + functionReads + `)`

// ownViewsQuery lists the views in the current database.
const ownViewsQuery = `select table_name from information_schema.views where table_schema = database()`

// readingDatabasesQuery lists the databases with triggers, functions or views that may read. The
// database's name is enough, since a statement has to mention it to reach those objects. Listing
// those views by name wouldn't work, because a table in the current database may have the same
// name.
const readingDatabasesQuery = `select event_object_schema from information_schema.triggers where ` + triggerReads + `
		union all select routine_schema from information_schema.routines where ` + functionReads + `
		union all select table_schema from information_schema.views where table_schema not in ('mysql', 'sys', coalesce(database(), ''))`

func (mySQL) readLevels(
	ctx context.Context, db *sql.DB, named map[string]sql.IsolationLevel,
) (*handlertx.Levels, error) {
	// The variable's name depends on the server's version.
	const query = "show variables where variable_name in ('transaction_isolation', 'tx_isolation')"

	var variable, value string
	if err := db.QueryRowContext(ctx, query).Scan(&variable, &value); err != nil {
		return nil, err
	}
	levels := &handlertx.Levels{Syntax: sqltext.MySQL, Default: tables.ParseLevel(value), Named: named}

	// The search reads the whole server's catalog, so skip it unless the store has to guess levels.
	if levels.NeedsConfiguredLevel() {
		err := tables.TryOptional(ctx, db, func() error {
			return findIndirectReaders(ctx, db, levels)
		})
		if errors.Is(err, tables.ErrUnavailable) {
			return nil, err
		}
		if err != nil {
			// Without the catalog, the safe assumption is that routines do read.
			levels.RoutinesRead = true
		}
	}
	return levels, nil
}

// findIndirectReaders tells levels about the triggers, functions and views through which a
// statement could read from the transaction's snapshot. At REPEATABLE READ, the store guesses a
// handler's isolation level from the text of its statements, which doesn't show such reads.
func findIndirectReaders(ctx context.Context, db *sql.DB, levels *handlertx.Levels) error {
	if err := db.QueryRowContext(ctx, ownRoutinesReadQuery).Scan(&levels.RoutinesRead); err != nil {
		return err
	}
	if levels.RoutinesRead {
		return nil
	}

	if err := addReaders(ctx, db, levels, ownViewsQuery); err != nil {
		return err
	}
	return addReaders(ctx, db, levels, readingDatabasesQuery)
}

// addReaders passes each name that query returns to levels.AddReader.
func addReaders(ctx context.Context, db *sql.DB, levels *handlertx.Levels, query string) error {
	names, err := tables.QueryAll(ctx, db, tables.ScanValue[string], query)
	for _, name := range names {
		levels.AddReader(name)
	}
	return err
}
