package main

import (
	"cmp"
	"net"
	"net/url"
	"strings"

	"github.com/go-sql-driver/mysql"
)

// tlsOptions turns an option of MySQL's own clients, which hosting providers add to their URLs, into one of the driver.
var tlsOptions = strings.NewReplacer(
	"ssl-mode=DISABLED", "tls=false", "ssl-mode=PREFERRED", "tls=preferred", "ssl-mode=REQUIRED", "tls=skip-verify",
	"ssl-mode=VERIFY_CA", "tls=true", "ssl-mode=VERIFY_IDENTITY", "tls=true",
)

// parseMySQL takes a URL, or an address in the form of the driver.
func parseMySQL(address string) (*mysql.Config, error) {
	if !strings.HasPrefix(address, "mysql://") {
		return mysql.ParseDSN(address)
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
