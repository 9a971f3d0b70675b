package idempotencytest

import (
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// sqlite is a [database] in a temporary directory. Each instance of the service gets its own copy
// of the previous instance's files, in the state that a crash would leave them. Saving and
// restoring therefore only have to choose which file is copied next.
type sqlite struct {
	driverName string
	dir        string

	// instances lists the instances of the service, for close to unregister.
	instances []*instanceConns

	// fileCount gives each file a new name.
	fileCount int

	// savedPath is the file that every run starts from.
	savedPath string

	// currentPath is the file with the current rows. It's empty until the first instance starts.
	currentPath string

	// pendingIDs is applied to the next copy, since the saved file mustn't change.
	pendingIDs idMode
}

func (s *sqlite) startProxy(rec *recorder) (endpoint, error) {
	proxy, err := proxyDriverFor(s.driverName, splitSQLiteDSN)
	if err != nil {
		return endpoint{}, err
	}

	if err := s.switchToNewFile(); err != nil {
		return endpoint{}, err
	}
	if s.pendingIDs == advancedIDs {
		s.pendingIDs = sameIDs
		if err := s.advanceIDs(); err != nil {
			return endpoint{}, err
		}
	}

	instance := proxy.addInstance(s.escapedPath(), rec, errSQLiteBusy, errSQLiteIO)
	s.instances = append(s.instances, instance)

	return endpoint{
		dsn:        "file:" + s.escapedPath(),
		driverName: proxyDriverPrefix + s.driverName,
		close:      instance.close,
	}, nil
}

// escapedPath returns the current path as a "file:" URI needs it. The directory is named after the
// test, and package testing adds "#01" to a repeated name.
func (s *sqlite) escapedPath() string {
	return strings.NewReplacer("%", "%25", "#", "%23", "?", "%3F").Replace(s.currentPath)
}

// splitSQLiteDSN is the [splitDSNFunc] for SQLite, where the file's path identifies the instance.
func splitSQLiteDSN(dsn string) (instanceID, realDSN string) {
	path, _, _ := strings.Cut(strings.TrimPrefix(dsn, "file:"), "?")
	return path, dsn
}

// switchToNewFile makes a new file current. It starts as a copy of the previous file, if there is
// one.
func (s *sqlite) switchToNewFile() error {
	s.fileCount++
	path := filepath.Join(s.dir, strconv.Itoa(s.fileCount)+".db")

	if s.currentPath != "" {
		if err := copySQLiteFiles(s.currentPath, path); err != nil {
			return err
		}
	}

	s.currentPath = path
	return nil
}

// copySQLiteFiles copies a database file and its write-ahead log, if they exist.
func copySQLiteFiles(from, to string) error {
	for _, suffix := range []string{"", "-wal"} {
		err := copyFile(from+suffix, to+suffix)
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	return nil
}

func copyFile(from, to string) error {
	data, err := os.ReadFile(from) //nolint:gosec // The folder belongs to this test.
	if err != nil {
		return err
	}
	return os.WriteFile(to, data, 0o600) //nolint:gosec // The folder belongs to this test.
}

func (s *sqlite) advanceIDs() error {
	db, err := s.connect()
	if err != nil {
		return err
	}

	// The error is ignored because the table only exists if some column uses AUTOINCREMENT.
	_, _ = db.Exec(fmt.Sprintf("update sqlite_sequence set seq = seq + %d", sqliteAdvancedIDStep))

	return db.Close()
}

func (s *sqlite) save() error {
	s.savedPath = s.currentPath
	return nil
}

func (s *sqlite) restore(ids idMode) error {
	s.currentPath = s.savedPath
	s.pendingIDs = ids
	return nil
}

// read carries on after an error, and reports all errors together.
func (s *sqlite) read() (snapshot, error) {
	db, err := s.connect()
	if err != nil {
		return nil, err
	}

	tx, err := db.Begin()
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}

	names, err := queryColumn(tx, "select name from sqlite_master where type = 'table' and name not like 'sqlite_%'")
	errs := []error{err}

	tables := make(snapshot)
	for _, name := range names {
		tables[name], err = queryTable(tx, `select * from "`+name+`"`)
		errs = append(errs, err)
	}

	errs = append(errs, tx.Rollback(), db.Close())
	return tables, errors.Join(errs...)
}

// connect opens the current file without going through the proxy.
func (s *sqlite) connect() (*sql.DB, error) {
	db, err := sql.Open(s.driverName, "file:"+s.escapedPath())
	if err != nil {
		return nil, err
	}

	// The pragma only applies to the connection that runs it.
	db.SetMaxOpenConns(1)
	if _, err := db.Exec("pragma busy_timeout = 5000"); err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return db, nil
}

// sessionLeaks finds nothing, since there's no server with sessions to inspect.
func (s *sqlite) sessionLeaks() ([]string, error) {
	return nil, nil
}

// isWaitingForLock is only needed for races, which a single writer rules out.
func (s *sqlite) isWaitingForLock(bool) bool {
	return false
}

func (s *sqlite) hasSingleWriter() bool {
	return true
}

func (s *sqlite) close() error {
	for _, instance := range s.instances {
		instance.unregister()
	}
	return nil
}

// sqliteError is an injected error with one of SQLite's result codes.
type sqliteError int

const (
	// errSQLiteBusy is SQLITE_BUSY.
	errSQLiteBusy sqliteError = 5

	// errSQLiteIO is SQLITE_IOERR, which statements return after a crash. The more obvious
	// driver.ErrBadConn would deadlock a sql.Conn that has an open transaction.
	errSQLiteIO sqliteError = 10
)

func (e sqliteError) Error() string {
	return fmt.Sprintf("idempotencytest: simulated SQLite error %d", int(e))
}

// Code lets package sqlstore classify the error like one from a real driver.
func (e sqliteError) Code() int {
	return int(e)
}
