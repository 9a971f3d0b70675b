package main

import (
	"context"
	"database/sql"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func openSQLite(ctx context.Context, config storeConfig) (operator.Store, func(), error) {
	location, options, _ := strings.Cut(sqliteScheme.ReplaceAllString(config.connString, ""), "?")
	file := sqlitePath(location)

	// The driver would create a missing file, which only a migration should do.
	if !config.migrate {
		if _, err := os.Stat(file); err != nil {
			return nil, nil, err
		}
	}

	// Wait up to 5 seconds for a lock, since the service may be writing to the same file.
	db, err := sql.Open("sqlite", sqliteURI(file)+"?_pragma=busy_timeout(5000)&"+options)
	if err != nil {
		return nil, nil, err
	}

	config.schema = "" // IDEMPOTENCY_SCHEMA doesn't apply to SQLite.
	return openSQLStore(ctx, db, sqlstore.SQLite(), config)
}

// sqlitePath returns the file that the path in a connection string stands for.
//
// A connection string looks like a URL, so some users percent-encode the path. The decoded path
// applies only if its file or folder exists, and that of the path as written doesn't.
func sqlitePath(written string) string {
	decoded, err := url.PathUnescape(written)
	if err != nil {
		return written
	}

	isEncodedFile := !exists(written) && exists(decoded)
	isEncodedFolder := !exists(filepath.Dir(written)) && exists(filepath.Dir(decoded))
	if isEncodedFile || isEncodedFolder {
		return decoded
	}
	return written
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// sqliteURI returns the URI of a file. Only a URI can have SQLite's own parameters, such as
// mode=ro. See https://sqlite.org/uri.html.
func sqliteURI(path string) string {
	// Escaping the slashes too keeps SQLite from taking the start of "//data/shop.db" for a host.
	return "file:" + url.PathEscape(path)
}
