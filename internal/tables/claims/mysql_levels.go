package claims

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

func (mySQL) readLevels(
	ctx context.Context, db *sql.DB, named map[string]sql.IsolationLevel,
) (*handlertx.Levels, error) {
	// The variable's name depends on the server's version.
	const query = "show variables where variable_name in ('transaction_isolation', 'tx_isolation')"

	var variable, value string
	if err := db.QueryRowContext(ctx, query).Scan(&variable, &value); err != nil {
		return nil, err
	}
	return &handlertx.Levels{Syntax: sqltext.MySQL, Default: tables.ParseLevel(value), Named: named}, nil
}
