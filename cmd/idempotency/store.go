package main

import (
	"context"
	"errors"
	"maps"
	"regexp"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator"
)

// errInvalidURL doesn't quote the connection string, which may contain a password.
var errInvalidURL = errors.New("DATABASE_URL is not a valid connection string; " +
	`run "idempotency help" for examples, and percent-encode any special characters in a URL`)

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
		return nil, nil, errors.New("DATABASE_URL is not set; " +
			`set it to your database's connection string, or run "idempotency help" for examples`)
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

// removeGolangMigrateParams removes the connection parameters that only golang-migrate or its
// lib/pq driver understands. Our drivers would pass them on to the server, which would reject them
// as unknown settings.
func removeGolangMigrateParams(params map[string]string) {
	maps.DeleteFunc(params, func(name, _ string) bool {
		return strings.HasPrefix(name, "x-") || name == "binary_parameters" || name == "disable_prepared_binary_result"
	})
}
