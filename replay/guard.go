package replay

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// errProbed rolls back an event that has passed [delivery.probe], so that it can run again for real.
var errProbed = errors.New("the probe is over")

// guard keeps an event from committing if it repeats work that the undo has left in place.
type guard struct {
	// tables says how to find one event's rows.
	tables []tablePreview

	// checked lists the tables in which the guard looks at each change.
	checked []string

	// ownWriters has the transactions in which the handler first processed its events, and
	// foreignWriters has those of the replayed events that have written to other code's rows.
	ownWriters, foreignWriters map[uint32]bool

	// probed has the columns that an event has proved safe to write twice, and accepted has those that
	// the user allows to be overwritten.
	probed, accepted map[column]bool

	// isUnsafe is set once the guard has refused an event.
	isUnsafe bool
}

// column is a column of a table. Without a name, it stands for inserting or deleting a row.
type column struct {
	table, name string
}

// change is a row of the copy.
type change struct {
	Source  string
	Rows    int // 1 for an insert, and -1 for a delete
	Writer  uint32
	Changes map[string][2]json.RawMessage
}

// overwriteError says that an event changes a row that other code may have written to.
type overwriteError struct {
	change
}

func (e *overwriteError) Error() string {
	what := "deletes it"
	if e.Rows == 0 {
		var columns []string
		for _, name := range slices.Sorted(maps.Keys(e.Changes)) {
			columns = append(columns, fmt.Sprintf("%s from %.60s to %.60s", name, e.Changes[name][0], e.Changes[name][1]))
		}
		what = "changes " + strings.Join(columns, ", and ")
	}
	return fmt.Sprintf("A row in %s was written by other code, or in a savepoint. The replay %s", e.Source, what)
}

func (ch change) columns() []column {
	if ch.Rows != 0 {
		return []column{{table: ch.Source}}
	}

	var columns []column
	for name := range ch.Changes {
		columns = append(columns, column{ch.Source, name})
	}
	return columns
}

func (c *command) newGuard(ctx context.Context) (*guard, error) {
	g := &guard{
		checked:        c.record.checked(),
		ownWriters:     make(map[uint32]bool),
		foreignWriters: make(map[uint32]bool),
		probed:         make(map[column]bool),
		accepted:       make(map[column]bool),
	}

	return g, c.db.transact(ctx, func(tx txn) error {
		for _, name := range c.record.Tables {
			match, err := c.matchOf(ctx, tx, name)
			if err != nil {
				return err
			}
			if c.record.IsRebuild {
				match = "t.xmin = pg_current_xact_id()::xid"
			}
			g.tables = append(g.tables, tablePreview{name: name, match: match})
		}

		return tables.QueryEach(ctx, tx.conn, func(row *sql.Rows) error {
			var writer uint32
			err := row.Scan(&writer)
			g.ownWriters[writer] = true
			return err
		}, tx.fill(`select writer::text from (`+allOwnWriters+`) own`), c.subscriberID)
	})
}

func (g *guard) accept(overwrite *overwriteError) {
	for _, col := range overwrite.columns() {
		g.accepted[col] = true
	}
}

// check looks at what the handler has written after the copy's row lastCopy.
func (d *delivery) check(ctx context.Context, tx txn, lastCopy int64, handle func() error) error {
	g := d.guard

	written, writer, err := d.readLocks(ctx, tx)
	if err != nil {
		return err
	}
	if unnamed := without(written, d.record.written()); len(unnamed) > 0 {
		g.isUnsafe = true
		return d.refuse(unnamedTablesError(unnamed))
	}

	changes, err := d.readChanges(ctx, tx, lastCopy)
	if err != nil {
		return err
	}

	var suspects []column
	var overwrite error
	for _, ch := range changes {
		// Transaction IDs wrap around.
		predatesUndo := ch.Rows <= 0 && int32(ch.Writer-d.record.Writer) < 0 //nolint:gosec // The overflow is the point.

		if slices.Contains(d.record.Tables, ch.Source) {
			if _, isMoved := ch.Changes["event_id"]; isMoved {
				g.isUnsafe = true
				return d.refuse(lastWriterError(ch.Source))
			}
			if !predatesUndo {
				continue
			}
		}

		// A row stays other code's after an event has written to it.
		isForeign := g.foreignWriters[ch.Writer] || predatesUndo && !g.ownWriters[ch.Writer]
		if isForeign && !d.record.DiscardsChanges {
			g.foreignWriters[writer] = true
		}

		for _, col := range ch.columns() {
			if !g.probed[col] {
				suspects = append(suspects, col)
			}
			if isForeign && !g.accepted[col] && !d.record.DiscardsChanges {
				overwrite = &overwriteError{ch}
			}
		}
	}

	if len(suspects) > 0 {
		return d.probe(ctx, tx, suspects, handle)
	}
	if overwrite != nil {
		return d.refuse(overwrite)
	}
	return nil
}

// readLocks returns the tables that the event has written to, and its transaction. It also switches back
// from any role that the handler has set, which couldn't read the copy.
func (d *delivery) readLocks(ctx context.Context, tx txn) (written []string, writer uint32, err error) {
	err = tx.scan(ctx, `select to_json(array(`+lockedTables+`)), to_json(pg_current_xact_id()::xid::text::bigint)
		from set_config('role', (select $1::text), true)`, []any{d.role}, jsonColumn{&written}, jsonColumn{&writer})
	return written, writer, err
}

// readChanges returns the event's changes after the copy's row lastCopy. The subqueries let PostgreSQL
// keep one plan, and the upper bound makes that plan use the index.
func (d *delivery) readChanges(ctx context.Context, tx txn, lastCopy int64) ([]change, error) {
	if len(d.guard.checked) == 0 {
		return nil, nil
	}

	return list[change](ctx, tx, `select source, (new_row is not null)::int - (old_row is not null)::int as rows, writer::text::bigint, changes
		from {schema}idempotency_replay_copy where replay_id = (select $1::bigint) and source = any((select $3::text[])::text[])
			and id > (select $2::bigint) and id < (select 9223372036854775807) order by id`,
		tables.Portable([]any{d.record.ID, lastCopy, d.guard.checked})...)
}

// probe tests whether writing the suspects twice does harm, by running the handler again on top of
// its own writes. It always rolls back the event.
func (d *delivery) probe(ctx context.Context, tx txn, suspects []column, handle func() error) error {
	stopped := d.refuse(errProbed)

	changes, err := d.repeat(ctx, tx, handle)
	if sqlstate.Of(err) == sqlstate.ForeignKeyViolation && len(d.guard.tables) > 0 {
		// The user's SQL removes the children of the event's rows, so the next probe leaves them all.
		d.guard.tables = nil
		return stopped
	}
	if err != nil {
		d.guard.isUnsafe = true
		d.refusal = fmt.Errorf("can't check that writing to %s twice does no harm, because the event's second run failed; "+
			"reverse the first runs with --undo-sql, or add --unchecked %[1]s if the handler adds to none of its values: %w", suspects[0].table, err)
		return stopped
	}

	grown := make(map[column]int)
	for _, ch := range changes {
		if !slices.Contains(d.record.Tables, ch.Source) {
			grown[column{table: ch.Source}] += ch.Rows
		}
		for name, values := range ch.Changes {
			if !isClockReading(values) {
				grown[column{ch.Source, name}]++
			}
		}
	}

	for _, col := range suspects {
		if grown[col] > 0 {
			what := "changes " + col.table + "." + col.name
			if col.name == "" {
				what = "inserts into " + col.table
			}

			d.guard.isUnsafe = true
			d.refusal = fmt.Errorf("each run of an event %s again, so the replay would count it twice; "+
				"reverse the first runs with --table or --undo-sql, or add --unchecked %s if counting twice does no harm", what, col.table)
			break
		}
		d.guard.probed[col] = true
	}
	return stopped
}

// isClockReading reports whether a column's two values are times that are moments apart.
func isClockReading(values [2]json.RawMessage) bool {
	const layout = `"2006-01-02T15:04:05`

	var times [2]time.Time
	for i, value := range values {
		var err error
		if times[i], err = time.Parse(layout, string(value[:min(len(value), len(layout))])); err != nil {
			return false
		}
	}
	return times[1].Sub(times[0]).Abs() < 30*time.Second
}

// repeat removes the event's rows as the undo would, runs the handler again, and returns its changes.
func (d *delivery) repeat(ctx context.Context, tx txn, handle func() error) ([]change, error) {
	var counts []int64
	err := tx.scan(ctx, deletion(d.guard.tables, "select "+tables.Literal(d.event.id)+" as event_id"), nil, jsonColumn{&counts})
	if err != nil {
		return nil, err
	}

	var lastCopy int64
	err = tx.scan(ctx, `select max(id) from {schema}idempotency_replay_copy where replay_id = $1`, []any{d.record.ID}, &lastCopy)
	if err != nil {
		return nil, err
	}
	if err := handle(); err != nil {
		return nil, err
	}

	if _, _, err := d.readLocks(ctx, tx); err != nil {
		return nil, err
	}
	return d.readChanges(ctx, tx, lastCopy)
}
