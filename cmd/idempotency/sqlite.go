package main

import (
	"context"
	"database/sql"
	"os"
	"strings"

	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func openSQLite(ctx context.Context, config storeConfig) (operator.Store, func(), error) {
	file, options, _ := strings.Cut(sqliteScheme.ReplaceAllString(config.connString, ""), "?")

	// The driver would create a missing file, which only a migration should do.
	if !config.migrate {
		if _, err := os.Stat(file); err != nil {
			return nil, nil, err
		}
	}

	// Wait up to 5 seconds for a lock, since the service may be writing to the same file.
	db, err := sql.Open("sqlite", "file:"+file+"?_pragma=busy_timeout(5000)&"+options)
	if err != nil {
		return nil, nil, err
	}

	config.schema = "" // IDEMPOTENCY_SCHEMA doesn't apply to SQLite.
	return openSQLStore(ctx, db, sqlstore.SQLite(), config)
}
