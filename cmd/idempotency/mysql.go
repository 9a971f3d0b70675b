package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"regexp"
	"strconv"
	"strings"

	"github.com/go-sql-driver/mysql"

	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

var (
	// golangMigrateURL matches golang-migrate's format, which is a driver DSN with a scheme in
	// front.
	golangMigrateURL = regexp.MustCompile(`^mysql://(.*@)?(tcp[46]?|unix)\(`)

	// builtInTLS matches the values of the tls option that the driver understands by itself. Any
	// other value names a config that has to be registered.
	builtInTLS = regexp.MustCompile(`(?i)^(|0|1|true|false|preferred|skip-verify)$`)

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
	driverConfig, err := parseMySQL(config.connString)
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

// parseMySQL parses a driver DSN, a golang-migrate URL or a standard URL.
func parseMySQL(connString string) (*mysql.Config, error) {
	if err := registerTLS(connString); err != nil {
		return nil, fmt.Errorf("the x-tls options of DATABASE_URL are not valid: %w", err)
	}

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

// registerTLS loads the certificates in golang-migrate's x-tls-* options, and registers them with
// the driver under the name given in the tls option.
func registerTLS(connString string) error {
	query := connString[strings.LastIndex(connString, "?")+1:]
	options, _ := url.ParseQuery(query) // The driver reports malformed options later.

	name := options.Get("tls")
	if builtInTLS.MatchString(name) || !options.Has("x-tls-ca") {
		return nil
	}

	config, err := loadTLSConfig(options)
	if err != nil {
		return err
	}
	return mysql.RegisterTLSConfig(name, config)
}

func loadTLSConfig(options url.Values) (*tls.Config, error) {
	config := &tls.Config{RootCAs: x509.NewCertPool()}

	// A missing or invalid value leaves verification on.
	config.InsecureSkipVerify, _ = strconv.ParseBool(options.Get("x-tls-insecure-skip-verify"))

	caPEM, err := os.ReadFile(options.Get("x-tls-ca")) //nolint:gosec // The user names the file.
	if err != nil {
		return nil, err
	}
	if ok := config.RootCAs.AppendCertsFromPEM(caPEM); !ok {
		return nil, errors.New("x-tls-ca has no certificate; name a PEM file")
	}

	certFile := options.Get("x-tls-cert")
	keyFile := options.Get("x-tls-key")
	if certFile != "" || keyFile != "" {
		pair, err := tls.LoadX509KeyPair(certFile, keyFile)
		if err != nil {
			return nil, fmt.Errorf("%w; name a PEM file in both x-tls-cert and x-tls-key", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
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
