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

// sqliteSchemaPrefix is the only schema that the library uses on SQLite.
const sqliteSchemaPrefix = "main."

// sqlite is the [backend] for SQLite.
type sqlite struct{}

// migrate implements [backend]. It applies all the missing steps in a single transaction.
func (s sqlite) migrate(ctx context.Context, db *sql.DB, set Set, _ string, steps []step) error {
	version, err := s.version(ctx, db, set, sqliteSchemaPrefix)
	if err != nil {
		return err
	}
	if version >= latestVersion(steps) {
		return nil
	}

	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	// COMMIT has to wait for readers, so retry the whole transaction while the database is busy.
	return tables.RetryWhileBusy(ctx, func() error {
		return tables.InTx(ctx, tables.SQLite{}, conn, func() error {
			return s.applyStepsLocked(ctx, conn, set, steps)
		})
	})
}

// applyStepsLocked applies the missing steps. conn must be in a transaction that holds the write
// lock.
func (s sqlite) applyStepsLocked(ctx context.Context, conn *sql.Conn, set Set, steps []step) error {
	// Another instance may have migrated while this one was waiting for the lock.
	version, err := s.version(ctx, conn, set, sqliteSchemaPrefix)
	if err != nil {
		return err
	}

	for _, script := range renderStepsAfter(version, steps, sqliteSchemaPrefix) {
		if _, err := conn.ExecContext(ctx, script); err != nil {
			return err
		}
	}
	return nil
}

// inspect implements [backend]. A database's identity is the path of its file.
func (sqlite) inspect(ctx context.Context, db *sql.DB, _ string) (storeInfo, error) {
	var path string
	err := tables.RetryWhileBusy(ctx, func() error {
		return db.QueryRowContext(ctx, "select file from pragma_database_list where name = 'main'").Scan(&path)
	})
	if err != nil {
		return storeInfo{}, err
	}

	isInMemory := path == ""
	if isInMemory && db.Stats().MaxOpenConnections != 1 {
		return storeInfo{}, fmt.Errorf("%w: each connection has an in-memory database of its own; "+
			"call db.SetMaxOpenConns(1) or use a file", idempotency.ErrSetup)
	}

	// Resolve symlinks where possible, so that different paths to the same file share an identity.
	if !isInMemory {
		if resolved, err := filepath.EvalSymlinks(path); err == nil {
			path = resolved
		}
	}
	return storeInfo{dialect: tables.SQLite{}, schemaPrefix: sqliteSchemaPrefix, identity: path}, nil
}

// FindOnSQLite returns the schema-qualified name of an outbox's table. Unless every connection in
// the pool can see that table, the error wraps [idempotency.ErrSetup].
func FindOnSQLite(ctx context.Context, db *sql.DB, set Set) (string, error) {
	info, err := sqlite{}.inspect(ctx, db, "")
	if err != nil {
		return "", err
	}
	table := info.schemaPrefix + set.Table

	version, err := sqlite{}.version(ctx, db, set, info.schemaPrefix)
	if err != nil {
		return "", err
	}
	if version == 0 {
		return "", MissingOutboxError(table)
	}
	return table, nil
}

// resolveSchema implements [backend].
func (sqlite) resolveSchema(context.Context, *sql.DB, Set, string) (string, error) {
	return sqliteSchemaPrefix, nil
}

// recordVersionSQL implements [backend].
func (sqlite) recordVersionSQL(set Set, _, to int) string {
	if set.isStore() {
		return fmt.Sprintf("insert or ignore into main.idempotency_schema values (%d)", to)
	}
	return fmt.Sprintf("drop table if exists {table}_version;\n"+
		"create table {table}_version as select %d as version", to)
}

// version implements [backend]. A store whose tables predate idempotency_schema has version 0.
func (s sqlite) version(ctx context.Context, db queryer, set Set, _ string) (int, error) {
	if set.isStore() {
		version, _, err := s.queryInt(ctx, db, "select coalesce(max(version), 0) from main.idempotency_schema")
		return version, err
	}

	// The probe doesn't have to return a row, since an outbox's lease table is empty while nobody
	// holds the lease.
	_, tableExists, err := s.queryInt(ctx, db, set.Probe(sqliteSchemaPrefix))
	if err != nil {
		return 0, err
	}
	if !tableExists {
		return 0, nil
	}

	version, _, err := s.queryInt(ctx, db, set.render("select max(version) from {table}_version", sqliteSchemaPrefix))
	return max(version, set.impliedVersion()), err
}

// queryInt selects a single integer, retrying while the database is busy. If the table is missing
// or there's no row, the value is 0.
func (sqlite) queryInt(ctx context.Context, db queryer, query string) (value int, tableExists bool, err error) {
	err = tables.RetryWhileBusy(ctx, func() error {
		return db.QueryRowContext(ctx, query).Scan(&value)
	})

	// SQLite reports a missing table with its generic error code.
	if drivers.SQLiteCode(err) == sqlstate.SQLiteError {
		return value, false, nil
	}
	if err != nil && !errors.Is(err, sql.ErrNoRows) {
		return value, false, err
	}
	return value, true, nil
}
