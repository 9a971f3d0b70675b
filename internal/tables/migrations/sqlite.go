package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"path/filepath"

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

// FindOnSQLite returns the table of an outbox with its schema. Its error wraps [idempotency.ErrSetup] if not all connections of the
// pool have that table.
func FindOnSQLite(ctx context.Context, db *sql.DB, set Set) (table string, err error) {
	_, quoted, _, err := sqlite{}.inspect(ctx, db, "")
	if err != nil {
		return "", err
	}
	version, err := sqlite{}.version(ctx, db, set, quoted)
	if err == nil && version == 0 {
		err = MissingOutbox(quoted + set.Table)
	}
	return quoted + set.Table, err
}

func (sqlite) locate(context.Context, *sql.DB, Set, string) (string, error) { return "main.", nil }

// version implements [dialect]. The tables of a store that are older than versions have 0.
func (sqlite) version(ctx context.Context, db queryer, set Set, _ string) (version int, err error) {
	scan := func(query string, to *int) (exists bool, err error) {
		err = tables.UntilFree(ctx, func() error { return db.QueryRowContext(ctx, set.query(query, "main.")).Scan(to) })
		// SQLite reports a missing table with its generic code.
		if drivers.SQLiteCode(err) == sqlstate.SQLiteError {
			return false, nil
		}
		// The lease of an outbox has no row while nobody holds it.
		if errors.Is(err, sql.ErrNoRows) {
			return true, nil
		}
		return err == nil, err
	}
	if set.isStore() {
		_, err = scan("select coalesce(max(version), 0) from main.idempotency_schema", &version)
		return version, err
	}
	if exists, err := scan(set.probe, new(int)); !exists {
		return 0, err
	}
	_, err = scan("select max(version) from {table}_version", &version)
	return max(version, set.unrecorded()), err
}

func (sqlite) record(set Set, _, to int) string {
	if set.isStore() {
		return fmt.Sprintf("insert or ignore into main.idempotency_schema values (%d)", to)
	}
	return fmt.Sprintf("drop table if exists {table}_version;\ncreate table {table}_version as select %d as version", to)
}

// migrate implements [dialect].
func (d sqlite) migrate(ctx context.Context, db *sql.DB, set Set, _ string, steps []step) error {
	if version, err := d.version(ctx, db, set, "main."); err != nil || version >= latest(steps) {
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
			version, err := d.version(ctx, conn, set, "main.")
			if err != nil {
				return err
			}
			for _, step := range textsAfter(version, steps, "main.") {
				if _, err := conn.ExecContext(ctx, step); err != nil {
					return err
				}
			}
			return nil
		})
	})
}
