package scratch

import (
	"bytes"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"
)

// pgTable is a row of [pgListTablesSQL]. Its fields are exported so that pgx can scan into them.
type pgTable struct {
	QuotedName string
	Name       string
	Columns    []string
}

// Save keeps the rows in memory, along with the SQL that Restore will need.
func (p *postgresql) Save() error {
	rows, _ := p.conn.Query(p.ctx, pgListTablesSQL) // CollectRows returns the error.
	tables, err := pgx.CollectRows(rows, pgx.RowToStructByPos[pgTable])
	if err != nil {
		return err
	}
	p.tables = tables

	if err := p.conn.QueryRow(p.ctx, pgBuildSequenceResetSQL).Scan(&p.resetSequencesSQL); err != nil {
		return err
	}
	if err := p.buildTriggerSQL(); err != nil {
		return err
	}

	p.savedChecksums, err = p.checksums()
	if err != nil {
		return err
	}

	p.saved, err = p.readChanged(p.savedChecksums)
	return err
}

// buildTriggerSQL decides how Restore gets past triggers and foreign keys. A superuser can turn
// them all off with one setting. Other roles have to remove each one and put it back in the same
// transaction.
func (p *postgresql) buildTriggerSQL() error {
	// Setting the default is harmless, and fails if the role lacks the privilege.
	_, err := p.conn.Exec(p.ctx, "set session_replication_role = default")
	lacksPrivilege := err != nil
	if lacksPrivilege {
		return p.conn.QueryRow(p.ctx, pgBuildTriggerSwitchesSQL).Scan(&p.disableTriggersSQL, &p.enableTriggersSQL)
	}

	p.disableTriggersSQL = "set local session_replication_role = replica"
	return nil
}

// Restore rewrites the tables that have changed, and resets the sequences. An error ends the test,
// which closes the connection and so rolls back the transaction.
func (p *postgresql) Restore(ids IDMode) error {
	if _, err := p.conn.Exec(p.ctx, pgTerminateSessionsSQL); err != nil {
		return err
	}

	current, err := p.Read()
	if err != nil {
		return err
	}

	if err := p.execScript("begin; " + p.disableTriggersSQL); err != nil {
		return err
	}
	for _, t := range p.tables {
		if current[t.Name].Rows == p.saved[t.Name].Rows {
			continue
		}
		if err := p.restoreTable(t); err != nil {
			return err
		}
	}

	step := 0
	if ids == AdvancedIDs {
		step = pgAdvancedIDStep
	}
	resetSequences := strings.ReplaceAll(p.resetSequencesSQL, "{step}", strconv.Itoa(step))
	return p.execScript(p.enableTriggersSQL + "; " + resetSequences + "; commit")
}

func (p *postgresql) restoreTable(t pgTable) error {
	if err := p.execScript("delete from " + t.QuotedName); err != nil {
		return err
	}

	rows := strings.NewReader(p.saved[t.Name].Rows)
	_, err := p.conn.PgConn().CopyFrom(p.ctx, rows, "copy "+t.QuotedName+" from stdin")
	return err
}

// execScript executes one or more statements in a single round trip.
func (p *postgresql) execScript(script string) error {
	return p.conn.PgConn().Exec(p.ctx, script).Close()
}

func (p *postgresql) Read() (Snapshot, error) {
	tx, err := p.conn.BeginTx(p.ctx, pgx.TxOptions{IsoLevel: pgx.RepeatableRead})
	if err != nil {
		return nil, err
	}
	defer func() { _ = tx.Rollback(p.ctx) }()

	checksums, err := p.checksums()
	if err != nil {
		return nil, err
	}
	return p.readChanged(checksums)
}

// readChanged returns all tables, but downloads only those that have no saved copy with the same
// checksum.
func (p *postgresql) readChanged(checksums []string) (Snapshot, error) {
	tables := make(Snapshot)
	for i, t := range p.tables {
		if saved, ok := p.saved[t.Name]; ok && checksums[i] == p.savedChecksums[i] {
			tables[t.Name] = saved
			continue
		}

		var rows bytes.Buffer
		if _, err := p.conn.PgConn().CopyTo(p.ctx, &rows, "copy "+t.QuotedName+" to stdout"); err != nil {
			return nil, err
		}
		tables[t.Name] = Table{columns: t.Columns, Rows: rows.String()}
	}
	return tables, nil
}

// checksums returns a checksum for each of p.tables that doesn't depend on the order of the rows.
func (p *postgresql) checksums() ([]string, error) {
	// The checksum is the number of rows and the sum of their hashes. t::text is a whole row, and
	// the hash's seed is 0.
	const checksum = "count(*) || ' ' || coalesce(sum(hashtextextended(t::text, 0)), 0)"

	subqueries := make([]string, len(p.tables))
	for i, t := range p.tables {
		subqueries[i] = "(select " + checksum + " from only " + t.QuotedName + " t)"
	}

	var checksums []string
	err := p.conn.QueryRow(p.ctx, "select array["+strings.Join(subqueries, ", ")+"]::text[]").Scan(&checksums)
	return checksums, err
}
