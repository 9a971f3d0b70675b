package scratch

import (
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"time"
)

// maxRestorePasses limits how often Restore starts over because triggers have changed a table that
// it had already restored.
const maxRestorePasses = 10

// killTimeout limits the wait for killed sessions. It's generous because they have to roll back
// first.
const killTimeout = time.Minute

// mysqlListTablesSQL returns each table's name, columns and auto-increment column, without
// generated columns.
const mysqlListTablesSQL = `select table_name, ` + mysqlQuotedColumns + `,
			max(if(extra = 'auto_increment', column_name, ''))
		from information_schema.columns join information_schema.tables using (table_schema, table_name)
		where table_schema = database() and table_type = 'BASE TABLE' and coalesce(generation_expression, '') = ''
		group by table_name order by table_name`

// mysqlQuotedColumns joins a table's quoted column names with commas.
const mysqlQuotedColumns = "group_concat(concat('`', column_name, '`') order by ordinal_position)"

// mysqlTable describes a table to save and restore.
type mysqlTable struct {
	name string

	// backupName names the table that holds the saved rows.
	backupName string

	// columnList holds the quoted column names, separated by commas.
	columnList string

	// autoIncrementColumn is empty if the table has no such column.
	autoIncrementColumn string
}

// Save copies each table to its backup table.
func (m *mysql) Save() error {
	err := forEachRow(m.db, mysqlListTablesSQL, func(_ []string, row []any) {
		m.tables = append(m.tables, mysqlTable{
			name:                encodeValue(row[0]),
			backupName:          fmt.Sprintf("idempotencytest_%d", len(m.tables)),
			columnList:          encodeValue(row[1]),
			autoIncrementColumn: encodeValue(row[2]),
		})
	})
	if err != nil {
		return err
	}

	for _, t := range m.tables {
		create := fmt.Sprintf("create table %s like %s", t.backupName, quoteMySQLName(t.name))
		fill := fmt.Sprintf("insert into %s (%s) select %s from %s",
			t.backupName, t.columnList, t.columnList, quoteMySQLName(t.name))
		if err := m.exec(create, fill); err != nil {
			return err
		}
	}

	m.saved, err = m.Read()
	return err
}

func (m *mysql) Restore(ids IDMode) error {
	if err := m.killSessions(); err != nil {
		return err
	}

	if err := m.exec("begin"); err != nil {
		return err
	}
	if err := m.restoreRows(); err != nil {
		return errors.Join(err, m.exec("rollback"))
	}
	if err := m.exec("commit"); err != nil {
		return err
	}

	return m.resetAutoIncrement(ids)
}

// killSessions ends the service's remaining sessions, and waits until they're gone.
func (m *mysql) killSessions() error {
	const listSessions = "select id from information_schema.processlist where db = database() and id <> connection_id()"

	ticker := time.NewTicker(2 * time.Millisecond)
	defer ticker.Stop()
	deadline := time.After(killTimeout)

	for {
		sessions, err := queryColumn(m.db, listSessions)
		if err != nil {
			return err
		}
		if len(sessions) == 0 {
			return nil
		}

		for _, id := range sessions {
			// This fails if the session has ended in the meantime, which is fine.
			_ = m.exec("kill " + id)
		}

		select {
		case <-ticker.C:
		case <-deadline:
			return fmt.Errorf("can't reset the test database: sessions %v are still connected to %s after %v; "+
				"close those sessions",
				sessions, m.name, killTimeout)
		}
	}
}

// restoreRows refills tables until they all match their backups.
func (m *mysql) restoreRows() error {
	for range maxRestorePasses {
		restored, err := m.restoreChangedTables()
		if err != nil {
			return err
		}
		if restored == 0 {
			return nil
		}
	}
	return errors.New("can't reset the test database because triggers keep changing its tables; " +
		"run the test without those triggers")
}

// restoreChangedTables refills the tables that differ from their backups, and returns how many
// there were.
func (m *mysql) restoreChangedTables() (int, error) {
	current, err := m.readTables(m.db)
	if err != nil {
		return 0, err
	}

	restored := 0
	for _, t := range m.tables {
		if current[t.name].Rows == m.saved[t.name].Rows {
			continue
		}

		refill := fmt.Sprintf("insert into %s (%s) select %s from %s",
			quoteMySQLName(t.name), t.columnList, t.columnList, t.backupName)
		if err := m.exec("delete from "+quoteMySQLName(t.name), refill); err != nil {
			return 0, err
		}
		restored++
	}
	return restored, nil
}

// resetAutoIncrement makes generated IDs resume after the saved rows, or well beyond them for
// [AdvancedIDs].
func (m *mysql) resetAutoIncrement(ids IDMode) error {
	for _, t := range m.tables {
		if t.autoIncrementColumn == "" {
			continue
		}

		// The query returns the highest ID, plus the step if the IDs are to advance.
		query := fmt.Sprintf("select coalesce(max(%s), 0) + if(%t, %d, 0) from %s",
			quoteMySQLName(t.autoIncrementColumn), ids == AdvancedIDs, mysqlAdvancedIDStep, quoteMySQLName(t.name))
		values, err := queryColumn(m.db, query)
		if err != nil {
			return err
		}

		// With SameIDs, this is the highest ID in use, and the server moves on to the next one.
		resumeAt := values[0]
		alter := fmt.Sprintf("alter table %s auto_increment = %s", quoteMySQLName(t.name), resumeAt)
		if err := m.exec(alter); err != nil {
			return err
		}
	}
	return nil
}

func (m *mysql) Read() (Snapshot, error) {
	tx, err := m.db.BeginTx(m.ctx, &sql.TxOptions{Isolation: sql.LevelRepeatableRead})
	if err != nil {
		return nil, err
	}

	tables, err := m.readTables(tx)
	return tables, errors.Join(err, tx.Rollback())
}

func (m *mysql) readTables(db rowSource) (Snapshot, error) {
	tables := make(Snapshot)
	for _, t := range m.tables {
		result, err := queryTable(db, "select "+t.columnList+" from "+quoteMySQLName(t.name))
		if err != nil {
			return nil, err
		}

		columns := strings.Split(strings.ReplaceAll(t.columnList, "`", ""), ",")
		tables[t.name] = Table{columns: columns, Rows: result.Rows}
	}
	return tables, nil
}

func quoteMySQLName(name string) string {
	return "`" + name + "`"
}
