package main

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"net"
	"net/url"
	"regexp"
	"strings"

	"github.com/go-sql-driver/mysql"

	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

var (
	// golangMigrateURL matches golang-migrate's format, which is a driver DSN with a scheme in
	// front.
	golangMigrateURL = regexp.MustCompile(`^mysql://(.*@)?(tcp[46]?|unix)\(`)

	// sslModeToTLS translates the ssl-mode option, which hosting providers add to their URLs for
	// MySQL's own clients, to the driver's tls option.
	sslModeToTLS = strings.NewReplacer(
		"ssl-mode=DISABLED", "tls=false",
		"ssl-mode=PREFERRED", "tls=preferred",
		"ssl-mode=REQUIRED", "tls=skip-verify",
		"ssl-mode=VERIFY_CA", "tls=true",
		"ssl-mode=VERIFY_IDENTITY", "tls=true",
	)
)

func openMySQL(ctx context.Context, config storeConfig) (operator.Store, func(), error) {
	driverConfig, err := loadMySQLConfig(config.connString)
	if err != nil {
		return nil, nil, err
	}
	removeGolangMigrateParams(driverConfig.Params)

	connector, err := mysql.NewConnector(driverConfig)
	if err != nil {
		return nil, nil, err
	}
	return openSQLStore(ctx, sql.OpenDB(connector), sqlstore.MySQL(), config)
}

// loadMySQLConfig returns the driver's config for a connection string. It registers any
// certificates first, because the driver looks them up while parsing.
func loadMySQLConfig(connString string) (*mysql.Config, error) {
	if err := registerTLS(connString); err != nil {
		return nil, fmt.Errorf("invalid x-tls options in DATABASE_URL: %w", err)
	}
	return parseMySQL(connString)
}

// parseMySQL parses a driver DSN, a golang-migrate URL or a standard URL.
func parseMySQL(connString string) (*mysql.Config, error) {
	dsn, hasScheme := strings.CutPrefix(connString, "mysql://")
	switch {
	case !hasScheme:
		return mysql.ParseDSN(dsn)
	case golangMigrateURL.MatchString(connString):
		return parseGolangMigrateDSN(dsn)
	default:
		return parseMySQLURL(connString)
	}
}

// parseGolangMigrateDSN parses a driver DSN whose user and password are percent-encoded. It
// discards the underlying errors, which may contain part of the password.
func parseGolangMigrateDSN(dsn string) (*mysql.Config, error) {
	config, err := mysql.ParseDSN(dsn)
	if err != nil {
		return nil, errInvalidURL
	}

	config.User, err = url.QueryUnescape(config.User)
	if err != nil {
		return nil, errInvalidURL
	}
	config.Passwd, err = url.QueryUnescape(config.Passwd)
	if err != nil {
		return nil, errInvalidURL
	}
	return config, nil
}

func parseMySQLURL(connString string) (*mysql.Config, error) {
	parsed, err := url.Parse(connString)
	if err != nil {
		// Discard the error, because it may contain the password.
		return nil, errInvalidURL
	}

	// An unescaped slash in the password makes url.Parse mistake the user for the host.
	if parsed.User == nil && strings.Contains(connString, "@") {
		return nil, errInvalidURL
	}

	host := cmp.Or(parsed.Hostname(), "localhost")
	port := cmp.Or(parsed.Port(), "3306")
	options := sslModeToTLS.Replace(parsed.Query().Encode())
	config, err := mysql.ParseDSN("tcp(" + net.JoinHostPort(host, port) + ")/?" + options)
	if err != nil {
		return nil, err
	}

	config.User = parsed.User.Username()
	config.Passwd, _ = parsed.User.Password()
	config.DBName = strings.TrimPrefix(parsed.Path, "/")
	return config, nil
}
