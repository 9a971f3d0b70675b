package scratch

import (
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
)

// sqlite is a [Database] in a temporary directory. Each instance of the service gets its own copy
// of the previous instance's files, in the state that a crash would leave them. Saving and
// restoring therefore only have to choose which file is copied next.
type sqlite struct {
	driverName string
	dir        string

	// instances lists the instances of the service, for Close to unregister.
	instances []*proxy.Instance

	// fileCount gives each file a new name.
	fileCount int

	// savedPath is the file that every run starts from.
	savedPath string

	// currentPath is the file with the current rows. It's empty until the first instance starts.
	currentPath string

	// pendingIDs is applied to the next copy, since the saved file mustn't change.
	pendingIDs IDMode
}

func (s *sqlite) StartProxy(rec *proxy.Recorder) (Endpoint, error) {
	wrapper, err := proxy.DriverFor(s.driverName, splitSQLiteDSN)
	if err != nil {
		return Endpoint{}, err
	}

	if err := s.switchToNewFile(); err != nil {
		return Endpoint{}, err
	}
	if s.pendingIDs == AdvancedIDs {
		s.pendingIDs = SameIDs
		if err := s.advanceIDs(); err != nil {
			return Endpoint{}, err
		}
	}

	instance := wrapper.AddInstance(s.escapedPath(), rec, errSQLiteBusy, errSQLiteIO)
	s.instances = append(s.instances, instance)

	return Endpoint{
		DSN:        "file:" + s.escapedPath(),
		DriverName: proxy.DriverPrefix + s.driverName,
		Close:      instance.Close,
	}, nil
}

// escapedPath returns the current path as a "file:" URI needs it. The directory is named after the
// test, and package testing adds "#01" to a repeated name.
func (s *sqlite) escapedPath() string {
	return strings.NewReplacer("%", "%25", "#", "%23", "?", "%3F").Replace(s.currentPath)
}

// splitSQLiteDSN is the [proxy.SplitDSNFunc] for SQLite, where the file's path identifies
// the instance.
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

func (s *sqlite) Save() error {
	s.savedPath = s.currentPath
	return nil
}

func (s *sqlite) Restore(ids IDMode) error {
	s.currentPath = s.savedPath
	s.pendingIDs = ids
	return nil
}

// Read carries on after an error, and reports all errors together.
func (s *sqlite) Read() (Snapshot, error) {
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

	tables := make(Snapshot)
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

// SessionLeaks finds nothing, since there's no server with sessions to inspect.
func (s *sqlite) SessionLeaks() ([]string, error) {
	return nil, nil
}

// IsWaitingForLock is only needed for races, which a single writer rules out.
func (s *sqlite) IsWaitingForLock(bool) bool {
	return false
}

func (s *sqlite) HasSingleWriter() bool {
	return true
}

func (s *sqlite) Close() error {
	for _, instance := range s.instances {
		instance.Unregister()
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
