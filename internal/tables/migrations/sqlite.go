package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

type sqlite struct{}

func (sqlite) inspect(ctx context.Context, db *sql.DB, _ string) (opened tables.Dialect, quoted, identity string, err error) {
	var file string
	err = tables.UntilFree(ctx, func() error {
		return db.QueryRowContext(ctx, "select file from pragma_database_list where name = 'main'").Scan(&file)
	})
	if err != nil {
		return nil, "", "", err
	}
	if file == "" && db.Stats().MaxOpenConnections != 1 {
		return nil, "", "", fmt.Errorf("%w: each connection has an in-memory database of its own; call db.SetMaxOpenConns(1) or use a file", idempotency.ErrSetup)
	}
	if path, err := filepath.EvalSymlinks(file); err == nil && file != "" {
		file = path
	}
	return tables.SQLite{}, "main.", file, nil
}

func (sqlite) locate(context.Context, *sql.DB, string) (string, error) { return "main.", nil }

func (sqlite) latest() int { return FailuresVersion }

func (sqlite) version(ctx context.Context, db *sql.DB, _ string) (int, error) {
	return sqliteVersion(ctx, db)
}

// sqliteVersion returns the version of the tables, or 0 for no tables and for those that are older than versions.
func sqliteVersion(ctx context.Context, db queryer) (version int, err error) {
	err = tables.UntilFree(ctx, func() error {
		return db.QueryRowContext(ctx, "select max(version) from main.idempotency_schema").Scan(&version)
	})
	// SQLite reports a missing table with its generic code.
	if drivers.SQLiteCode(err) == sqlstate.SQLiteError {
		return 0, nil
	}
	return version, err
}

// migrate implements [dialect].
func (d sqlite) migrate(ctx context.Context, db *sql.DB, _ string) error {
	if version, err := sqliteVersion(ctx, db); err != nil || version >= d.latest() {
		return err
	}
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	// COMMIT waits for readers.
	return tables.UntilFree(ctx, func() error {
		return tables.InTx(ctx, tables.SQLite{}, conn, func() error {
			// Another instance may have been faster.
			version, err := sqliteVersion(ctx, conn)
			if err != nil {
				return err
			}
			for _, step := range Steps("sqlite", "main.")[min(version, d.latest()):] {
				if _, err := conn.ExecContext(ctx, step); err != nil {
					return err
				}
			}
			return nil
		})
	})
}

func (sqlite) migrateParking(ctx context.Context, db *sql.DB, schema string) error {
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	// COMMIT waits for readers.
	return tables.UntilFree(ctx, func() error {
		return tables.InTx(ctx, tables.SQLite{}, conn, func() error {
			_, err := conn.ExecContext(ctx, strings.Join(Steps("parking/sqlite", schema), ""))
			return err
		})
	})
}
