package outbox

import (
	"context"
	"database/sql"
	"log/slog"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// tableConfig says which tables an outbox uses.
type tableConfig struct {
	schema    string
	hasDelays bool

	// migrationSet has the outbox's table name and its migrations.
	migrationSet migrations.Set

	// logger is nil if the default logger should be used.
	logger watermill.LoggerAdapter
}

func (c tableConfig) log() *slog.Logger {
	return logs.To(c.logger)
}

// openTable finds the outbox table and returns the dialect for db.
func openTable(ctx context.Context, db *sql.DB, cfg tableConfig) (dialect, error) {
	kind, err := detectDatabase(ctx, db)
	if err != nil {
		return nil, err
	}

	openDialect := tables.Choose(kind, openPostgreSQL, openMySQL, openSQLite)
	return openDialect(ctx, db, cfg)
}

// migrateTable creates or upgrades the outbox's tables.
func migrateTable(ctx context.Context, db *sql.DB, cfg tableConfig) error {
	kind, err := detectDatabase(ctx, db)
	if err != nil {
		return err
	}

	migrateDialect := tables.Choose(kind, migratePostgreSQL, migrateMySQL, migrateSQLite)
	return migrateDialect(ctx, db, cfg)
}

// detectDatabase finds out which kind of database db is connected to.
func detectDatabase(ctx context.Context, db *sql.DB) (tables.Dialect, error) {
	var version string
	if err := db.QueryRowContext(ctx, "select version()").Scan(&version); err != nil {
		// SQLite has no version() function.
		if isSQLite(ctx, db) {
			return tables.SQLite{}, nil
		}
		return nil, err
	}

	// MySQL's and MariaDB's versions start with a digit, while PostgreSQL's starts with its name,
	// and letters sort after digits.
	if version != "" && version[0] <= '9' {
		return tables.MySQL{}, nil
	}
	return tables.PostgreSQL{}, nil
}

func isSQLite(ctx context.Context, db *sql.DB) bool {
	err := tables.RetryWhileBusy(ctx, func() error {
		var version string
		return db.QueryRowContext(ctx, "select sqlite_version()").Scan(&version)
	})
	return err == nil
}
