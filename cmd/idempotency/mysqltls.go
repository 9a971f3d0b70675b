package main

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"os"
	"regexp"
	"strconv"
	"strings"

	"github.com/go-sql-driver/mysql"
)

// builtInTLS matches the values of the tls option that the driver understands by itself. Any
// other value names a config that has to be registered.
var builtInTLS = regexp.MustCompile(`(?i)^(|0|1|true|false|preferred|skip-verify)$`)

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

	//nolint:gosec // Only the user can turn verification off. A missing or invalid value leaves it on.
	config.InsecureSkipVerify, _ = strconv.ParseBool(options.Get("x-tls-insecure-skip-verify"))

	caPEM, err := os.ReadFile(options.Get("x-tls-ca"))
	if err != nil {
		return nil, err
	}
	if ok := config.RootCAs.AppendCertsFromPEM(caPEM); !ok {
		return nil, errors.New("the x-tls-ca file contains no certificates; set x-tls-ca to the path of a PEM file")
	}

	certFile := options.Get("x-tls-cert")
	keyFile := options.Get("x-tls-key")
	if certFile != "" || keyFile != "" {
		pair, err := tls.LoadX509KeyPair(certFile, keyFile)
		if err != nil {
			return nil, fmt.Errorf("%w; x-tls-cert and x-tls-key must both be paths to PEM files", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}
