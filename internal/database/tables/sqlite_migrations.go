package tables

import (
	"context"
	"database/sql"
	"fmt"
	"path/filepath"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

func (d SQLite) inspect(ctx context.Context, db *sql.DB, _ string) (opened Dialect, quoted, identity string, err error) {
	var file string
	err = untilFree(ctx, func() error {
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
	return d, "main.", file, nil
}

func (SQLite) locate(context.Context, *sql.DB, string) (string, error) { return "main.", nil }

func (SQLite) latest() int { return failuresVersion }

func (SQLite) version(ctx context.Context, db *sql.DB, _ string) (int, error) {
	return sqliteVersion(ctx, db)
}

// sqliteVersion returns the version of the tables, or 0 for no tables and for those that are older than versions.
func sqliteVersion(ctx context.Context, db queryer) (version int, err error) {
	err = untilFree(ctx, func() error {
		return db.QueryRowContext(ctx, "select max(version) from main.idempotency_schema").Scan(&version)
	})
	// SQLite reports a missing table with its generic code.
	if drivers.SQLiteCode(err) == codeError {
		return 0, nil
	}
	return version, err
}

// Migrate implements [Dialect].
func (d SQLite) Migrate(ctx context.Context, db *sql.DB, _ string) error {
	if version, err := sqliteVersion(ctx, db); err != nil || version >= d.latest() {
		return err
	}
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	// COMMIT waits for readers.
	return untilFree(ctx, func() error {
		return InTx(ctx, d, conn, func() error {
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
