package scratch

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
)

const (
	// mysqlSessionOptions configures the test's own connection. The options let Restore insert rows
	// in any order and keep IDs that are zero, and keep long lists of columns from being truncated.
	mysqlSessionOptions = "&foreign_key_checks=0&group_concat_max_len=1000000&sql_mode='NO_AUTO_VALUE_ON_ZERO'"

	// mysqlInstanceOption carries the instance's ID in its DSN, and the proxy driver removes it. If
	// the service uses the real driver by mistake, the server rejects the option, and the name in
	// the error tells the user what to do.
	mysqlInstanceOption = "&open_this_with_Driver_of_Service="
)

// mysqlDSN captures a DSN's server and driver options. It skips the database name, which the test
// doesn't use.
var mysqlDSN = regexp.MustCompile(`^(?P<server>(?:.*@)?(?:tcp|unix)\(.*?\)/)[^?]*\??(?P<options>.*)$`)

// mysql is a [Database] on the user's MySQL or MariaDB server, where it stays for later tests. It
// relies on the user's test to import the driver.
type mysql struct {
	ctx context.Context //nolint:containedctx // The value lives for one test.

	// db has a single connection, whose session holds the lock that reserves the database.
	db *sql.DB

	// server and options are the parts of the user's DSN before and after the database name.
	server  string
	options string

	// name is the name of the reserved database.
	name string

	// instances lists the instances of the service, for Close to unregister.
	instances []*proxy.Instance

	// tables and saved are set by Save.
	tables []mysqlTable
	saved  Snapshot
}

// openMySQL connects to the server and reserves a database. The caller must have checked that dsn
// matches [mysqlDSN].
func openMySQL(ctx context.Context, dsn string) (*mysql, error) {
	parts := mysqlDSN.FindStringSubmatch(dsn)
	server := parts[mysqlDSN.SubexpIndex("server")]
	options := parts[mysqlDSN.SubexpIndex("options")]

	db, err := sql.Open("mysql", server+"?"+options+mysqlSessionOptions)
	if err != nil {
		return nil, err
	}
	db.SetMaxOpenConns(1)

	m := &mysql{ctx: ctx, db: db, server: server, options: options}
	if err := m.reserve(); err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return m, nil
}

// reserve locks and empties a database that no other test is using. It prefers one left by an
// earlier test.
func (m *mysql) reserve() error {
	existing, err := queryColumn(m.db, `show databases like 'idempotencytest\_%'`)
	if err != nil {
		return err
	}

	// No other test knows the new name at the end of the list, so the loop always ends with m.name
	// locked.
	for _, name := range append(existing, newDatabaseName()) {
		m.name = name

		// The lock lasts until the connection closes.
		var gotLock bool
		if err := m.db.QueryRowContext(m.ctx, "select get_lock(?, 0)", name).Scan(&gotLock); err != nil {
			return err
		}
		if gotLock {
			break
		}
	}

	return m.exec("drop database if exists "+m.name, "create database "+m.name, "use "+m.name)
}

func (m *mysql) StartProxy(rec *proxy.Recorder) (Endpoint, error) {
	wrapper, err := proxy.DriverFor("mysql", splitMySQLDSN)
	if err != nil {
		return Endpoint{}, err
	}

	// The leading letter keeps the server from reading an ID such as 7E763 as a number.
	instanceID := "s" + rand.Text()
	instance := wrapper.AddInstance(instanceID, rec, errMySQLLockTimeout, errMySQLConnectionKilled)
	m.instances = append(m.instances, instance)

	return Endpoint{
		DSN:        m.server + m.name + "?" + m.options + mysqlInstanceOption + instanceID,
		DriverName: proxy.DriverPrefix + "mysql",
		Close:      instance.Close,
	}, nil
}

// splitMySQLDSN is the [proxy.SplitDSNFunc] for MySQL. It keeps any options that the service has
// appended.
func splitMySQLDSN(dsn string) (instanceID, realDSN string) {
	realDSN, rest, _ := strings.Cut(dsn, mysqlInstanceOption)
	instanceID, appended, hasAppended := strings.Cut(rest, "&")
	if hasAppended {
		realDSN += "&" + appended
	}
	return instanceID, realDSN
}

// SessionLeaks finds nothing, because seeing other sessions' locks takes extra privileges.
func (m *mysql) SessionLeaks() ([]string, error) {
	return nil, nil
}

// IsWaitingForLock has to guess, because seeing lock waits takes extra privileges.
func (m *mysql) IsWaitingForLock(hasSlowStatement bool) bool {
	return hasSlowStatement
}

func (m *mysql) HasSingleWriter() bool {
	return false
}

func (m *mysql) Close() error {
	for _, instance := range m.instances {
		instance.Unregister()
	}
	return m.db.Close()
}

// exec executes the queries in order, and stops at the first error.
func (m *mysql) exec(queries ...string) error {
	for _, query := range queries {
		if _, err := m.db.ExecContext(m.ctx, query); err != nil {
			return fmt.Errorf("%s: %w", query, err)
		}
	}
	return nil
}

// mysqlError is an injected error whose fields mirror the real driver's. Package sqlstore ignores
// Number as long as SQLState is empty, so it retries these errors as it would a handler's own.
type mysqlError struct {
	Number   uint16
	SQLState [5]byte
}

var (
	errMySQLLockTimeout      = mysqlError{Number: 1205}
	errMySQLConnectionKilled = mysqlError{Number: 1927}
)

func (e mysqlError) Error() string {
	return fmt.Sprintf("idempotencytest: simulated MySQL error %d", e.Number)
}
