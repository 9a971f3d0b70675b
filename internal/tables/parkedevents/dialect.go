package parkedevents

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// dialect holds what parking does differently on each database. Schemas are quoted and end with a dot.
type dialect interface {
	// marks returns the SQL for these marks:
	//
	//   - now is the time in microseconds, and claimTime the time as claims have it.
	//   - by and byID name the index to use, and bounded is a limit that only overrides settings of the session.
	//   - bytes is a result for [tables.Bytes], and raw is a text as bytes. inBytes and inText search a column for an argument.
	//   - ignore, orNothing and orUpdate handle a duplicate key, and ofName returns columns of the name that was inserted.
	//   - inIndexOrder sorts by the next column of the index in a subquery. MySQL reads in that order anyway, but would sort all rows.
	//   - isBytes compares a column with an argument.
	//   - forKeyShare locks a row on PostgreSQL. It conflicts with forUpdate and with a deletion, but not with a plain update.
	//   - skipLocked locks the rows that nobody else has locked.
	//   - pairs makes a table of a [tables.KeyList], with the columns asked_line and asked_event.
	marks() tables.Marks
	// gate returns a condition that is true if a line or an event ID is closed. It takes the SQL for their hashes.
	gate(line, event string) string
	// find returns an error that wraps [errors.ErrUnsupported] unless the tables exist and the role may read them.
	find(ctx context.Context, db *sql.DB, schema string) error
}

type (
	postgreSQL struct{}
	mySQL      struct{}
	sqlite     struct{}
)

// expand finishes a statement that is assembled for each call.
func (p *Table) expand(text string) string {
	return tables.In(p.tables.Schema)(tables.Numbered(p.marks.Expand(text)))
}

func (postgreSQL) marks() tables.Marks {
	return tables.Marks{
		"now":          "(extract(epoch from statement_timestamp()) * 1000000)::bigint",
		"claimTime":    "now()",
		"by":           "",
		"byID":         "",
		"bytes":        "encode({arg}, 'base64')",
		"raw":          "convert_to({arg}, 'UTF8')",
		"inBytes":      "position(?::bytea in {arg}) > 0",
		"inText":       "position(?::bytea in convert_to({arg}, 'UTF8')) > 0",
		"isBytes":      "{arg} = ?::bytea",
		"orUpdate":     "on conflict (name) do update set",
		"orNothing":    "on conflict do nothing",
		"ignore":       "",
		"ofName":       " returning {arg}",
		"bounded":      "",
		"inIndexOrder": "order by {arg}",
		"forKeyShare":  "for key share",
		"forUpdate":    "for update",
		"skipLocked":   "for update skip locked",
		"pairs":        "(select k ->> 0 as asked_line, k ->> 1 as asked_event from json_array_elements(?::text::json) k) pairs",
	}
}

func (postgreSQL) gate(line, event string) string {
	return "{schema}idempotency_parked_gate(" + line + ", " + event + ")"
}

// find asks the catalogue, because each failed query would be a line in the server's log.
func (postgreSQL) find(ctx context.Context, db *sql.DB, schema string) error {
	var mayRead sql.NullBool
	err := db.QueryRowContext(ctx, "select has_table_privilege(to_regclass($1), 'select') and has_table_privilege(to_regclass($2), 'select')",
		schema+"idempotency_parked", schema+"idempotency_parked_name").Scan(&mayRead)
	switch {
	case err != nil, mayRead.Bool:
		return err
	case mayRead.Valid:
		return fmt.Errorf("%w: %w", errors.ErrUnsupported, parked.ErrClosed)
	}
	return errNoParking
}

// byIndex is PostgreSQL with plans that do not depend on statistics, which an outage outdates within seconds.
type byIndex struct {
	tables.PostgreSQL
	durability durability
}

// Begin implements [tables.Dialect]. The timeout keeps a frozen instance from holding the lock of a name.
func (d byIndex) Begin(ctx context.Context, conn *sql.Conn) error {
	text := tables.BeginOwn + "; set local enable_seqscan = off; set local enable_bitmapscan = off; set local idle_in_transaction_session_timeout = '25s'" //nolint:gosec // Both parts are constants.
	if d.durability == repeatable {
		text += "; set local synchronous_commit = off"
	}
	_, err := conn.ExecContext(ctx, text)
	return err
}

// marks implements [dialect]. With sql_safe_updates, the server refuses some plans of a statement without a limit.
func (mySQL) marks() tables.Marks {
	return tables.Marks{
		"now":          "timestampdiff(microsecond, 19700101, utc_timestamp(6))",
		"claimTime":    "utc_timestamp(6)",
		"byID":         "force index (primary)",
		"by":           "force index (idempotency_parked_{arg})",
		"bytes":        "{arg}",
		"raw":          "{arg}",
		"inBytes":      "instr({arg}, ?) > 0",
		"inText":       "instr({arg}, ?) > 0",
		"isBytes":      "{arg} = ?",
		"orUpdate":     "on duplicate key update",
		"orNothing":    "",
		"ignore":       "ignore",
		"ofName":       ";\nselect {arg} from {schema}idempotency_parked_name where name = $1 limit 1",
		"bounded":      "limit 1000000000",
		"inIndexOrder": "",
		"forKeyShare":  "",
		"forUpdate":    "",
		"skipLocked":   "for update skip locked",
		"pairs":        "(select null as asked_line, null as asked_event union all ?) pairs where asked_event is not null",
	}
}

func (mySQL) gate(line, event string) string {
	return `coalesce((select 1 from {schema}idempotency_parked force index (idempotency_parked_line) where line = ` + line + ` limit 1 {arg}),
			(select 1 from {schema}idempotency_parked force index (idempotency_parked_event) where event_hash = ` + event + ` and line is not null limit 1 {arg}), 0)`
}

func (mySQL) find(ctx context.Context, db *sql.DB, schema string) error {
	err := db.QueryRowContext(ctx, migrations.Parking.Probe(schema)).Scan(new(int))
	switch number, _ := drivers.MySQLCode(err); number {
	case sqlstate.NoTable:
		return errNoParking
	case sqlstate.Denied:
		return fmt.Errorf("%w: %w", errors.ErrUnsupported, parked.ErrDenied)
	}
	return err
}

func (sqlite) marks() tables.Marks {
	return tables.Marks{
		"now":          "cast(round((julianday('now') - 2440587.5) * 86400000) as integer) * 1000",
		"claimTime":    "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')",
		"byID":         "",
		"by":           "indexed by idempotency_parked_{arg}",
		"bytes":        "cast({arg} as blob)",
		"raw":          "cast({arg} as blob)",
		"inBytes":      "instr({arg}, ?) > 0",
		"inText":       "instr(cast({arg} as blob), ?) > 0",
		"isBytes":      "cast({arg} as blob) = ?",
		"orUpdate":     "on conflict (name) do update set",
		"orNothing":    "on conflict do nothing",
		"ignore":       "",
		"ofName":       " returning {arg}",
		"bounded":      "",
		"inIndexOrder": "order by {arg}",
		"forKeyShare":  "",
		"forUpdate":    "",
		"skipLocked":   "",
		"pairs":        "(select json_extract(value, '$[0]') as asked_line, json_extract(value, '$[1]') as asked_event from json_each(?))",
	}
}

func (sqlite) gate(line, event string) string {
	return `exists (select 1 from main.idempotency_parked indexed by idempotency_parked_line where line = ` + line + `)
			or exists (select 1 from main.idempotency_parked indexed by idempotency_parked_event where event_hash = ` + event + ` and line is not null)`
}

func (sqlite) find(ctx context.Context, db *sql.DB, schema string) error {
	err := tables.UntilFree(ctx, func() error { return db.QueryRowContext(ctx, migrations.Parking.Probe(schema)).Scan(new(int)) })
	// SQLite reports a missing table with its generic code.
	if drivers.SQLiteCode(err) == sqlstate.SQLiteError {
		return errNoParking
	}
	return err
}
