package ledger

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// pageSize is the number of calls that one transaction of a purge covers.
const pageSize = 1000

// Now returns the time on the clock that dates the calls.
func (t *Table) Now(ctx context.Context) (now time.Time, err error) {
	err = t.tables.Read(ctx, t.Statements.now, nil, tables.EachRow(func(row *sql.Rows) error {
		return row.Scan(tables.Timestamp{To: &now})
	}))
	return now, tables.WrapError("read the database's clock", err)
}

// HasCalls reports whether any call has the name.
func (t *Table) HasCalls(ctx context.Context, name string) (bool, error) {
	var p page
	anyTime := t.tables.FormatTime(time.Now())
	err := t.tables.Read(ctx, t.Statements.callPage, []any{anyTime, name, "", 1}, tables.EachRow(p.add))
	return p.calls > 0, tables.WrapError("look for calls", err)
}

// PurgeCount is what [Table.PurgeCalls] has done with the calls of one name.
type PurgeCount struct {
	Deleted int64
	Kept    int64
}

// PurgeCalls deletes the calls of a name that have an answer, and were last attempted or answered
// by hand before cutoff. A dry run only counts them. The counts are valid even after an error.
//
// No index leads to the old calls, so it reads all calls of the name, a page at a time.
func (t *Table) PurgeCalls(ctx context.Context, name string, cutoff time.Time, isDryRun bool) (PurgeCount, error) {
	var total PurgeCount
	before := t.tables.FormatTime(cutoff)

	// An operation key is never empty.
	for after := ""; ; {
		var p page
		err := t.tables.Write(ctx, func(conn tables.Conn) (err error) {
			err = tables.QueryEach(ctx, conn, p.add, t.Statements.callPage, before, name, after, pageSize)
			if err != nil || isDryRun || p.expired == 0 {
				return err
			}

			p.expired, err = tables.Affected(conn.ExecContext(ctx, t.Statements.purgePage, before, name, after, p.lastKey))
			return err
		})
		if err != nil {
			return total, tables.WrapError("purge calls", err)
		}

		total.Deleted += p.expired
		total.Kept += p.calls - p.expired
		if p.calls < pageSize {
			return total, nil
		}
		after = p.lastKey
	}
}

// page sums up the rows of [Statements.callPage].
type page struct {
	calls   int64
	expired int64
	lastKey string
}

func (p *page) add(row *sql.Rows) error {
	var isExpired bool
	err := row.Scan(&p.lastKey, &isExpired)

	p.calls++
	if isExpired {
		p.expired++
	}
	return err
}
