package main

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"regexp"
	"strconv"
	"strings"

	"github.com/go-sql-driver/mysql"
)

// tlsOptions turns an option of MySQL's own clients, which hosting providers add to their URLs, into one of the driver.
var tlsOptions = strings.NewReplacer(
	"ssl-mode=DISABLED", "tls=false", "ssl-mode=PREFERRED", "tls=preferred", "ssl-mode=REQUIRED", "tls=skip-verify",
	"ssl-mode=VERIFY_CA", "tls=true", "ssl-mode=VERIFY_IDENTITY", "tls=true",
)

var (
	// golangMigrateForm is the form of the driver behind a scheme.
	golangMigrateForm = regexp.MustCompile(`^mysql://(.*@)?(tcp[46]?|unix)\(`)
	builtInTLS        = regexp.MustCompile(`(?i)^(|0|1|true|false|preferred|skip-verify)$`)
)

// parseMySQL takes a URL, or an address in the form of the driver or of golang-migrate.
func parseMySQL(address string) (*mysql.Config, error) {
	if err := registerTLS(address); err != nil {
		return nil, fmt.Errorf("the x-tls options of DATABASE_URL are not valid: %w", err)
	}
	source, hasScheme := strings.CutPrefix(address, "mysql://")
	if !hasScheme {
		return mysql.ParseDSN(address)
	}
	if golangMigrateForm.MatchString(address) {
		config, err := mysql.ParseDSN(source)
		if err == nil {
			config.User, err = url.QueryUnescape(config.User)
		}
		if err == nil {
			config.Passwd, err = url.QueryUnescape(config.Passwd)
		}
		if err != nil {
			// The error may contain a part of the password.
			return nil, errAddress
		}
		return config, nil
	}
	u, err := url.Parse(address)
	// A slash in the password makes the parser miss the user.
	if err != nil || u.User == nil && strings.Contains(address, "@") {
		// The outer error may contain the password.
		return nil, errAddress
	}
	host := net.JoinHostPort(cmp.Or(u.Hostname(), "localhost"), cmp.Or(u.Port(), "3306"))
	config, err := mysql.ParseDSN("tcp(" + host + ")/?" + tlsOptions.Replace(u.Query().Encode()))
	if err != nil {
		return nil, err
	}
	config.User, config.DBName = u.User.Username(), strings.TrimPrefix(u.Path, "/")
	config.Passwd, _ = u.User.Password()
	return config, nil
}

// registerTLS gives the driver the certificates of golang-migrate's options, under the name that the option tls has.
func registerTLS(address string) error {
	// The driver reports options that are not valid.
	options, _ := url.ParseQuery(address[strings.LastIndex(address, "?")+1:])
	if builtInTLS.MatchString(options.Get("tls")) || !options.Has("x-tls-ca") {
		return nil
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	// Any text that does not say true leaves the check on.
	config.InsecureSkipVerify, _ = strconv.ParseBool(options.Get("x-tls-insecure-skip-verify"))
	authority, err := os.ReadFile(options.Get("x-tls-ca")) //nolint:gosec // The user names the file.
	if err != nil {
		return err
	}
	if !config.RootCAs.AppendCertsFromPEM(authority) {
		return errors.New("x-tls-ca has no certificate; name a PEM file")
	}
	if certificate, key := options.Get("x-tls-cert"), options.Get("x-tls-key"); certificate+key != "" {
		pair, err := tls.LoadX509KeyPair(certificate, key)
		if err != nil {
			return fmt.Errorf("%w; name a PEM file in both x-tls-cert and x-tls-key", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return mysql.RegisterTLSConfig(options.Get("tls"), config)
}
