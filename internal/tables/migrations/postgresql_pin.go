package migrations

import (
	"context"
	"database/sql"
	"errors"
	"log/slog"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/logs"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// pinSchema tries to ensure that later startups keep using the table, even if a missing schema
// ahead of it on the search path has been created by then. Whenever such a schema was skipped, it
// also advises the user to configure the schema explicitly.
func pinSchema(ctx context.Context, db *sql.DB, log *slog.Logger, schema, table, schemaPrefix string) error {
	choice, err := chooseSchema(ctx, db, schema, table)
	if err != nil {
		return err
	}
	if len(choice.skipped) == 0 {
		return nil
	}

	qualifiedTable := schemaPrefix + table
	log = log.With("table", qualifiedTable, "skipped", strings.Join(choice.skipped, ", "))

	err = choice.recordSkipped(ctx, db, qualifiedTable)
	if errors.Is(err, tables.ErrUnavailable) {
		return err
	}
	if err != nil {
		msg := logs.RecordMistake(logs.MissingSchema,
			"idempotency: a missing schema of the search path will hide the table once it exists; "+
				"if the skipped schema is created, the library will look for its tables there instead, "+
				"so pass the table's current schema to WithSchema, or the tenant's own if you have a schema per tenant "+
				"(see docs/tables.md#schema-and-search-path)")
		log.ErrorContext(ctx, msg, "err", err)
		return nil
	}

	log.WarnContext(ctx, "idempotency: the table isn't in the first schema on the search path, "+
		"so tenants may share it; set the schema explicitly with WithSchema")
	return nil
}

// recordSkipped adds a marker to the table for each skipped schema. If one of them appears later,
// the marker tells [chooseSchema] to keep this table instead of starting over with an empty one.
//
// The markers go in the comment on the first column, because the comment on the table holds its
// version.
func (c schemaChoice) recordSkipped(ctx context.Context, db *sql.DB, qualifiedTable string) error {
	var markers strings.Builder
	for _, name := range c.skipped {
		if !c.schema.hasSkipMarker(name) {
			markers.WriteString(skipMarker(name))
		}
	}
	if markers.Len() == 0 {
		return nil
	}

	// If the response to a commit is lost, the markers are added twice, which does no harm.
	return tables.TryOptional(ctx, db, func() error {
		return appendColumnComment(ctx, db, qualifiedTable, markers.String())
	})
}

func (e pathEntry) hasSkipMarker(schema string) bool {
	return strings.Contains(e.columnComment, skipMarker(schema))
}

// skipMarker returns the marker for a skipped schema. Markers are stored in users' databases, so
// the format must not change.
func skipMarker(schema string) string {
	return "[watermill-idempotency, also for schema " + strconv.QuoteToASCII(schema) + "]"
}

// buildCommentQuery returns a statement that appends $2 to the comment on the first column of the
// table $1.
// COMMENT accepts no parameters, so the server does the quoting.
const buildCommentQuery = `select format('comment on column %s.%I is %L', $1::text, attname, concat(col_description(attrelid, 1), $2::text))
		from pg_attribute where attrelid = to_regclass($1) and attnum = 1`

// appendColumnComment appends text to the comment on the table's first column.
func appendColumnComment(ctx context.Context, db *sql.DB, qualifiedTable, text string) error {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()

	// The lock keeps two services from overwriting each other's additions. It doesn't block
	// consumers.
	_, err = tx.ExecContext(ctx,
		"set local lock_timeout = '2s'; lock table "+qualifiedTable+" in share update exclusive mode")
	if err != nil {
		return err
	}

	var statement string
	if err := tx.QueryRowContext(ctx, buildCommentQuery, qualifiedTable, text).Scan(&statement); err != nil {
		return err
	}
	if _, err := tx.ExecContext(ctx, statement); err != nil {
		return err
	}
	return tx.Commit()
}
