package main

import (
	"context"
	"database/sql"
	"errors"
	"maps"
	"os"
	"regexp"
	"strings"

	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// errInvalidURL doesn't quote the connection string, which may contain a password.
var errInvalidURL = errors.New("DATABASE_URL is not valid; " +
	"run idempotency help for examples, and write special characters in URLs as %XX")

var (
	// postgresConnString matches a URL or a list of keyword=value pairs.
	postgresConnString = regexp.MustCompile(`^(postgres(ql)?://|\s*\w+\s*=)`)

	// mysqlConnString matches a URL or a Go driver DSN.
	mysqlConnString = regexp.MustCompile(`^mysql://|@(tcp|unix)\(`)

	// These schemes are golang-migrate's names for its drivers.
	pgxScheme    = regexp.MustCompile(`^pgx[45]?://`)
	sqliteScheme = regexp.MustCompile(`^sqlite3?:(//)?`)
)

// storeConfig describes the store that a command works on.
type storeConfig struct {
	connString string

	// schema is the PostgreSQL schema or MySQL database, or empty for the connection's default.
	schema string

	// migrate is whether to create or upgrade the tables before opening the store.
	migrate bool
}

// openStore connects to the database, choosing the driver from the connection string's format. It
// returns the store and a function that closes its connections.
func openStore(ctx context.Context, config storeConfig) (operator.Store, func(), error) {
	config.connString = pgxScheme.ReplaceAllString(config.connString, "postgres://")

	switch {
	case config.connString == "":
		return nil, nil, errors.New("DATABASE_URL is not set; run idempotency help")
	case sqliteScheme.MatchString(config.connString):
		return openSQLite(ctx, config)
	case postgresConnString.MatchString(config.connString):
		return openPostgreSQL(ctx, config)
	case mysqlConnString.MatchString(config.connString):
		return openMySQL(ctx, config)
	default:
		return nil, nil, errInvalidURL
	}
}

func openSQLite(ctx context.Context, config storeConfig) (operator.Store, func(), error) {
	file, options, _ := strings.Cut(sqliteScheme.ReplaceAllString(config.connString, ""), "?")

	// The driver would create a missing file, which only a migration should do.
	if !config.migrate {
		if _, err := os.Stat(file); err != nil { //nolint:gosec // The user may open any file.
			return nil, nil, err
		}
	}

	db, err := sql.Open("sqlite", "file:"+file+"?_pragma=busy_timeout(5000)&"+options)
	if err != nil {
		return nil, nil, err
	}

	config.schema = "" // IDEMPOTENCY_SCHEMA doesn't apply to SQLite.
	return openSQLStore(ctx, db, sqlstore.SQLite(), config)
}

// openSQLStore opens a store on db. It takes ownership of db, and closes it on failure.
func openSQLStore(
	ctx context.Context,
	db *sql.DB,
	dialect sqlstore.Dialect,
	config storeConfig,
) (operator.Store, func(), error) {
	store, err := newSQLStore(ctx, db, dialect, config)
	if err != nil {
		return nil, nil, errors.Join(err, db.Close())
	}
	return store, func() { _ = db.Close() }, nil
}

func newSQLStore(
	ctx context.Context,
	db *sql.DB,
	dialect sqlstore.Dialect,
	config storeConfig,
) (*sqlstore.Store, error) {
	schema := sqlstore.WithSchema(config.schema)
	if !config.migrate {
		return sqlstore.New(ctx, db, dialect, schema, sqlstore.ForOperators())
	}

	if err := sqlstore.Migrate(ctx, db, dialect, schema, sqlstore.RequireLatest()); err != nil {
		return nil, err
	}

	// Unlike New, Open also creates the parking tables if the user is allowed to.
	return sqlstore.Open(ctx, db, dialect, schema, sqlstore.ForOperators())
}

// removeGolangMigrateParams removes the connection parameters that only golang-migrate or its
// lib/pq driver understands. Our drivers would pass them on to the server, which would reject them
// as unknown settings.
func removeGolangMigrateParams(params map[string]string) {
	maps.DeleteFunc(params, func(name, _ string) bool {
		return strings.HasPrefix(name, "x-") || name == "binary_parameters" || name == "disable_prepared_binary_result"
	})
}
