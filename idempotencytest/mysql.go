package idempotencytest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

// mysql is a database on the user's server. It stays there for the next test. The test imports the driver.
type mysql struct {
	ctx context.Context //nolint:containedctx // The value lives for one test.
	// db has one connection, whose session reserves the database.
	db *sql.DB
	// server and options are parts of the user's address.
	server, options string
	name            string
	tables          []mysqlTable
	saved           content
}

type mysqlTable struct{ name, columns, counter string }

// mysqlAddress has the server, a database, which is not used, and the options of the driver.
var mysqlAddress = regexp.MustCompile(`^((?:.*@)?(?:tcp|unix)\(.*?\)/)([^?]*)\??(.*)$`)

func openMySQL(ctx context.Context, address string) (m *mysql, err error) {
	parts := mysqlAddress.FindStringSubmatch(address)
	m = &mysql{ctx: ctx, server: parts[1], options: parts[3]}
	// These settings let restore insert rows in any order, and keep IDs that are zero.
	m.db, err = sql.Open("mysql", m.server+"?"+m.options+"&foreign_key_checks=0&group_concat_max_len=1000000&sql_mode='NO_AUTO_VALUE_ON_ZERO'")
	if err != nil {
		return nil, err
	}
	m.db.SetMaxOpenConns(1)
	if err := m.take(); err != nil {
		return nil, errors.Join(err, m.db.Close())
	}
	return m, nil
}

// take empties a database that no other test uses.
func (m *mysql) take() error {
	names, err := m.list(`show databases like 'idempotencytest\_%'`)
	if err != nil {
		return err
	}
	for _, m.name = range append(names, "idempotencytest_"+strings.ToLower(rand.Text())) {
		var isFree bool
		// The lock lasts until the connection closes.
		if err := m.db.QueryRowContext(m.ctx, "select get_lock(?, 0)", m.name).Scan(&isFree); err != nil {
			return err
		}
		if isFree {
			break
		}
	}
	return m.exec("drop database if exists "+m.name, "create database "+m.name, "use "+m.name)
}

func (m *mysql) close() error { return m.db.Close() }

func (m *mysql) exec(statements ...string) error {
	for _, statement := range statements {
		if _, err := m.db.ExecContext(m.ctx, statement); err != nil {
			return fmt.Errorf("%s: %w", statement, err)
		}
	}
	return nil
}

// list returns the first column of a query.
func (m *mysql) list(query string) (values []string, err error) {
	err = each(m.db, query, func(_ []string, row []any) { values = append(values, text(row[0])) })
	return values, err
}

// startOption is in the DSN of each start. If the service opens it with another driver, the server's error names it.
const startOption = "&open_this_with_Driver_of_Service="

// mysqlError looks like the errors of the driver to package sqlstore.
type mysqlError struct {
	Number   uint16
	SQLState [5]byte
}

func (e mysqlError) Error() string {
	return fmt.Sprintf("a fault of this test: MySQL's error %d", e.Number)
}

func (m *mysql) open(s *statements) (dsn, driver string, closeAll func(), err error) {
	p, err := proxyFor("mysql", func(dsn string) (id, lower string) {
		before, after, _ := strings.Cut(dsn, startOption)
		id, after, hasMore := strings.Cut(after, "&")
		if hasMore {
			after = "&" + after
		}
		return id, before + after
	})
	if err != nil {
		return "", "", nil, err
	}
	// The letter keeps the server from reading an ID such as 7E763 as a number.
	id := "s" + rand.Text()
	// Error 1205 is a lock timeout, and 1927 is a killed connection.
	start := p.start(id, s, mysqlError{Number: 1205}, mysqlError{Number: 1927})
	return m.server + m.name + "?" + m.options + startOption + id, driverPrefix + "mysql", start.close, nil
}

func (m *mysql) save() error {
	err := each(m.db, `select table_name, group_concat(concat('`+"`', column_name, '`"+`') order by ordinal_position),
			max(if(extra = 'auto_increment', column_name, ''))
		from information_schema.columns join information_schema.tables using (table_schema, table_name)
		where table_schema = database() and table_type = 'BASE TABLE' and coalesce(generation_expression, '') = ''
		group by table_name order by table_name`, func(_ []string, row []any) {
		m.tables = append(m.tables, mysqlTable{text(row[0]), text(row[1]), text(row[2])})
	})
	if err != nil {
		return err
	}
	for i, t := range m.tables {
		err := m.exec(fmt.Sprintf("create table idempotencytest_%d like `%s`", i, t.name),
			fmt.Sprintf("insert into idempotencytest_%d (%s) select %s from `%s`", i, t.columns, t.columns, t.name))
		if err != nil {
			return err
		}
	}
	m.saved, err = m.read()
	return err
}

func (m *mysql) restore(advance bool) error {
	if err := errors.Join(m.disconnect(), m.exec("begin")); err != nil {
		return err
	}
	// Triggers may change tables that were already restored.
	for range 10 {
		now, err := m.read()
		if err != nil {
			return err
		}
		isRestored := true
		for i, t := range m.tables {
			if now[t.name].rows == m.saved[t.name].rows {
				continue
			}
			isRestored = false
			err := m.exec("delete from `"+t.name+"`", fmt.Sprintf("insert into `%s` (%s) select %s from idempotencytest_%d", t.name, t.columns, t.columns, i))
			if err != nil {
				return err
			}
		}
		if isRestored {
			return errors.Join(m.exec("commit"), m.count(advance))
		}
	}
	return errors.New("triggers change the tables while their rows are restored; start the service without them")
}

// count lets generated IDs begin as they did in the saved content, or from a higher number.
func (m *mysql) count(advance bool) error {
	for _, t := range m.tables {
		if t.counter == "" {
			continue
		}
		last, err := m.list(fmt.Sprintf("select coalesce(max(`%s`), 0) + if(%t, 2000, 0) from `%s`", t.counter, advance, t.name))
		if err == nil {
			// If that number is taken, the server uses the next free one.
			err = m.exec(fmt.Sprintf("alter table `%s` auto_increment = %s", t.name, last[0]))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// disconnect ends what is left of the service's sessions.
func (m *mysql) disconnect() error {
	for {
		sessions, err := m.list("select id from information_schema.processlist where db = database() and id <> connection_id()")
		if err != nil || len(sessions) == 0 {
			return err
		}
		for _, id := range sessions {
			// The session may have ended by itself.
			_ = m.exec("kill " + id)
		}
	}
}

func (m *mysql) read() (content, error) {
	c := make(content)
	for _, t := range m.tables {
		content := table{columns: strings.Split(strings.ReplaceAll(t.columns, "`", ""), ",")}
		err := each(m.db, "select "+t.columns+" from `"+t.name+"`", func(_ []string, row []any) { content.rows += line(row) })
		if err != nil {
			return nil, err
		}
		c[t.name] = content
	}
	return c, nil
}

// The server shows the locks of sessions and who waits only to roles with more privileges.

func (m *mysql) leftovers() ([]string, error) { return nil, nil }
func (m *mysql) isWaiting(isSlow bool) bool   { return isSlow }
func (m *mysql) hasOneWriter() bool           { return false }
