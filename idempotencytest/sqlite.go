package idempotencytest

import (
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// sqlite is a file. Each start of the service gets a copy, as after a crash.
type sqlite struct {
	// name is the name of the driver.
	name   string
	dir    string
	starts int
	// saved is the file that each run begins with.
	saved string
	// now is the file of the latest start.
	now string
	// advances gives the next start higher generated IDs.
	advances bool
}

func openSQLite(name, dir string) (*sqlite, error) {
	s := &sqlite{name: name, dir: dir}
	return s, s.restore(false)
}

func (s *sqlite) close() error { return nil }

func (s *sqlite) open(st *statements) (dsn, driver string, closeAll func(), err error) {
	p, err := proxyFor(s.name, func(dsn string) (path, lower string) {
		path, _, _ = strings.Cut(strings.TrimPrefix(dsn, "file:"), "?")
		return path, dsn
	})
	if err != nil {
		return "", "", nil, err
	}
	s.starts++
	path := filepath.Join(s.dir, fmt.Sprint(s.starts)+".db")
	for _, suffix := range []string{"", "-wal"} {
		data, err := os.ReadFile(s.now + suffix) //nolint:gosec // The folder belongs to this test.
		if err == nil {
			err = os.WriteFile(path+suffix, data, 0o600) //nolint:gosec // The folder belongs to this test.
		}
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return "", "", nil, err
		}
	}
	s.now = path
	if s.advances {
		s.advances = false
		err := s.use(func(db *sql.DB) error {
			// The table exists only if a column has AUTOINCREMENT.
			_, _ = db.Exec("update sqlite_sequence set seq = seq + 1000000")
			return nil
		})
		if err != nil {
			return "", "", nil, err
		}
	}
	return "file:" + path, driverPrefix + s.name, p.start(path, st, errBusy, errGone).close, nil
}

// sqliteError looks like the errors of all drivers to package sqlstore.
type sqliteError int

const (
	errBusy sqliteError = 5
	// errGone replaces driver.ErrBadConn, which makes a sql.Conn in a transaction wait for itself.
	errGone sqliteError = 10
)

func (e sqliteError) Error() string {
	return fmt.Sprintf("a fault of this test: SQLite's error %d", int(e))
}
func (e sqliteError) Code() int { return int(e) }

func (s *sqlite) save() error {
	s.saved = s.now
	return nil
}

func (s *sqlite) restore(advance bool) error {
	s.now, s.advances = s.saved, advance
	return nil
}

func (s *sqlite) use(do func(db *sql.DB) error) error {
	db, err := sql.Open(s.name, "file:"+s.now)
	if err != nil {
		return err
	}
	db.SetMaxOpenConns(1)
	_, err = db.Exec("pragma busy_timeout = 5000")
	if err == nil {
		err = do(db)
	}
	return errors.Join(err, db.Close())
}

func (s *sqlite) read() (content, error) {
	c := make(content)
	return c, s.use(func(db *sql.DB) error {
		var all []string
		err := each(db, "select name from sqlite_master where type = 'table' and name not like 'sqlite_%'", func(_ []string, row []any) {
			all = append(all, text(row[0]))
		})
		for _, name := range all {
			var t table
			err = errors.Join(err, each(db, `select * from "`+name+`"`, func(columns []string, row []any) {
				t.columns, t.rows = columns, t.rows+line(row)
			}))
			c[name] = t
		}
		return err
	})
}

func each(db *sql.DB, query string, do func(columns []string, row []any)) error {
	rows, err := db.Query(query)
	if err != nil {
		return err
	}
	defer func() { _ = rows.Close() }()
	columns, err := rows.Columns()
	if err != nil {
		return err
	}
	for rows.Next() {
		row, places := make([]any, len(columns)), make([]any, len(columns))
		for i := range row {
			places[i] = &row[i]
		}
		if err := rows.Scan(places...); err != nil {
			return err
		}
		do(columns, row)
	}
	return rows.Err()
}

// line returns a row for [table].
func line(row []any) string {
	values := make([]string, len(row))
	for i, value := range row {
		values[i] = text(value)
	}
	return strings.Join(values, "\t") + "\n"
}

var escape = strings.NewReplacer("\\", `\\`, "\t", `\t`, "\n", `\n`)

// text returns a value as COPY writes it.
func text(value any) string {
	switch v := value.(type) {
	case nil:
		return null
	case []byte:
		return escape.Replace(string(v))
	case time.Time:
		return v.Format(time.RFC3339Nano)
	}
	return escape.Replace(fmt.Sprint(value))
}

// One transaction writes at a time, and it is gone with its connection.

func (s *sqlite) leftovers() ([]string, error) { return nil, nil }
func (s *sqlite) isWaiting(bool) bool          { return false }
func (s *sqlite) hasOneWriter() bool           { return true }
