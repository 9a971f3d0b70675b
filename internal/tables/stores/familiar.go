package stores

import (
	"context"
	"database/sql"
	"log/slog"
	"regexp"
)

// These patterns match the result of version() on the servers that the library is tested with.
const (
	postgreSQLVersion = `^PostgreSQL (1[3-9]|[2-9]\d)(\.\d+|beta\d+|rc\d+|devel)? `
	mariaDBVersion    = `MariaDB`

	// MySQL reports only a number, with an optional suffix from its distributor, as in
	// "8.0.36-0ubuntu0.22.04.1" or "8.0.33-u3-cloud". Other suffixes, as in "8.0.11-TiDB-v8.5.0",
	// don't match.
	mySQLVersion = `^([89]|\d\d)\.\d+\.\d+(-\d\S*|(-google|-azure|-commercial|(-u\d+)?-cloud)?(-log)?)$`
)

// familiar matches the versions of PostgreSQL, MariaDB and MySQL, but not those of servers that are
// only compatible with them, such as CockroachDB and TiDB.
var familiar = regexp.MustCompile(postgreSQLVersion + "|" + mariaDBVersion + "|" + mySQLVersion)

// warnIfUnfamiliar logs a warning if the library hasn't been tested with this kind of server.
func warnIfUnfamiliar(ctx context.Context, conn *sql.Conn, log *slog.Logger) error {
	var version string
	if err := conn.QueryRowContext(ctx, "select version()").Scan(&version); err != nil {
		return err
	}

	if !familiar.MatchString(version) {
		log.WarnContext(ctx, "idempotency: database server was never tested with this library; "+
			"run the library's tests against this server before relying on it (see docs/versions.md#untested-databases)",
			"version", version)
	}
	return nil
}
